/** Reports the attempt that makes a message a dead letter to the application. */
import { describeError } from "./errors.js";
import type { Job, Settlement } from "./job.js";
import { logError } from "./reporting.js";

/** Receives a job and what its handler threw, or a `JobRejected` error after `term` or `nack`. */
export type FailureHook = (job: Job, error: unknown) => unknown;

// The Python client and the console use the same separator.
const TRACEBACK_SEPARATOR = "\n\nTraceback:\n";
const REASON_LENGTH_MAX = 1_000;
const SUMMARY_LENGTH_MAX = 300;
const HOOK_TIMEOUT_MS = 30_000;

/** Calls the hook and logs its failure, which must not change the message's outcome. */
export async function callFailureHook(hook: FailureHook, job: Job, error: unknown): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    await new Promise((resolve, reject) => {
      timer = setTimeout(() => reject(new Error(`it did not return within ${HOOK_TIMEOUT_MS} ms`)), HOOK_TIMEOUT_MS);
      Promise.resolve(hook(job, error)).then(resolve, reject);
    });
  } catch (failure) {
    logError(`Sprawl: onFinalFailure failed for message ${job.id}:`, failure);
  } finally {
    clearTimeout(timer);
  }
}

/** Returns the error that stands for a handler's own `term` or `nack`. */
export function rejectionError({ fields }: Settlement): Error {
  return Object.assign(new Error(fields?.reason ?? ""), { name: "JobRejected" });
}

/** Appends as many of the innermost frames as fit in the settlement's reason. */
export function withTraceback(settlement: Settlement, error: unknown): Settlement {
  const frames = framesOf(error);
  if (!frames.length) return settlement;
  let reason = (settlement.fields?.reason ?? "").slice(0, SUMMARY_LENGTH_MAX) + TRACEBACK_SEPARATOR + frames[0]!;
  for (const frame of frames.slice(1)) {
    if (reason.length + 1 + frame.length > REASON_LENGTH_MAX) break;
    reason += `\n${frame}`;
  }
  return { ...settlement, fields: { ...settlement.fields, reason: describeError(reason).message } };
}

function framesOf(error: unknown): string[] {
  try {
    const { stack } = Object(error) as { stack?: unknown };
    // V8 writes "at f (file:1:2)", and other engines "f@file:1:2".
    const frames = typeof stack === "string" ? stack.match(/^ +at .+|^[^@\n]*@.+:\d+$/gm) : null;
    return frames?.map((frame) => frame.trim()) ?? [];
  } catch {
    return [];
  }
}
