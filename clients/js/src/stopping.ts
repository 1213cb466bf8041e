/** How a running job is asked to stop. */

/** The job was cancelled, its lease has ended, its worker is shutting down, or `timeoutMs` has passed. */
export type StopReason = "cancelled" | "lease_lost" | "shutdown" | "timeout";

/** Ends a handler that was asked to stop, without marking its job as done or as failed. */
export class JobStopped extends Error {
  override name = "JobStopped";
}

/** Returns whether a handler has thrown `JobStopped`, or the error of a call that it has aborted. */
export function isStop(error: unknown): boolean {
  return error instanceof JobStopped || (error as Error | null | undefined)?.cause instanceof JobStopped;
}

interface NodeProcess {
  getBuiltinModule?(name: "node:events"): { setMaxListeners(count: number, target: EventTarget): void };
}

/** Returns a controller whose signal any number of calls can share without a leak warning in Node.js. */
export function createController(): AbortController {
  const controller = new AbortController();
  try {
    const { process } = globalThis as { process?: NodeProcess };
    process?.getBuiltinModule?.("node:events").setMaxListeners(Infinity, controller.signal);
  } catch {
    // A test environment can replace AbortController with a class that Node.js does not know.
  }
  return controller;
}
