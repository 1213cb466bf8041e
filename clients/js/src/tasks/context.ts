/** The job that a running task can use. */
import type { Job } from "../job.js";
import { JOB_ID_HEADER } from "./definition.js";
import type { Queues } from "./queues.js";
import { Steps } from "./steps/api.js";
import type { StepRun } from "./steps/run.js";

/** The job that a task is running. */
export class RunningJob extends Steps {
  /** @internal */
  constructor(
    /** The task's name. */
    readonly task: string,
    /** The leased message, with its headers and timestamp. */
    readonly message: Job,
    getRun: () => StepRun,
    queues: Queues,
  ) {
    super(getRun, queues);
  }

  /** The id that `enqueue` has returned. It is the same in every attempt. */
  get id(): string {
    return this.message.idempotencyKey ?? this.message.headers[JOB_ID_HEADER] ?? this.message.jobId;
  }

  /** The number of this attempt, starting at 1. */
  get attempt(): number {
    return this.message.attempt;
  }

  /** The tenant, if any. */
  get key(): string | undefined {
    return this.message.key;
  }

  /** Aborted by a cancellation, a lost lease, a suspension, the task's timeout and the worker's `drainTimeoutMs`. */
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
