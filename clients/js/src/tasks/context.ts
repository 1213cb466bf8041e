/** What a running task can use: its job, and the errors that choose the outcome of an attempt. */
import { checkRange } from "../errors.js";
import type { Job } from "../job.js";
import { DELAY_S_MAX } from "../limits.js";

/** Marks the errors below. The ES module and CommonJS builds have separate classes, and share this. */
export const OUTCOME = Symbol.for("sprawl-client.TaskOutcome");

/** Makes a job a dead letter, or returns it to its queue without using an attempt. */
export type Outcome = "permanent" | { delayMs: number; reason: string };

/** Thrown by a task to run again after `delayMs`. This uses no attempt. */
export class RetryAfter extends Error {
  override name = "RetryAfter";

  constructor(readonly delayMs: number) {
    super(String(checkRange("the delay of RetryAfter", delayMs, 0, DELAY_S_MAX * 1000) / 1000));
    withOutcome(this, { delayMs, reason: `RetryAfter: ${this.message}` });
  }
}

/** Thrown by a task to make its job a dead letter without further attempts. */
export class PermanentFailure extends Error {
  override name = "PermanentFailure";

  constructor(message?: string, options?: ErrorOptions) {
    super(message, options);
    withOutcome(this, "permanent");
  }
}

export function withOutcome(error: Error, outcome: Outcome): Error {
  return Object.defineProperty(error, OUTCOME, { value: outcome });
}

/** The job that a task is running. */
export class RunningJob {
  /** @internal */
  constructor(
    /** The task's name. */
    readonly task: string,
    /** The leased message, with its headers and timestamp. */
    readonly message: Job,
  ) {}

  /** The id that `enqueue` has returned. It is the same in every attempt. */
  get id(): string {
    return this.message.idempotencyKey ?? this.message.jobId;
  }

  /** The number of this attempt, starting at 1. */
  get attempt(): number {
    return this.message.attempt;
  }

  /** The tenant, if any. */
  get key(): string | undefined {
    return this.message.key;
  }

  /** Aborted by a cancellation, a lost lease, the task's timeout and the worker's `drainTimeoutMs`. */
  get signal(): AbortSignal {
    return this.message.signal;
  }

  /** Whether the task should stop. `stopReason` says why. */
  get isStopping(): boolean {
    return this.message.isStopping;
  }

  get stopReason(): Job["stopReason"] {
    return this.message.stopReason;
  }

  /** Ends the task if it should stop. Returning instead would finish the job. */
  throwIfStopping(): void {
    this.message.throwIfStopping();
  }

  /** Reports a JSON value of up to 1 KiB, which the job's status shows. */
  progress(value: unknown): void {
    this.message.progress(value);
  }
}
