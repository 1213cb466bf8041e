/** The errors that choose the outcome of an attempt. */
import { checkRange } from "../errors.js";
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

/** A step was used wrongly, has exceeded a limit, or has a value that cannot be stored. */
export class StepError extends PermanentFailure {
  override name = "StepError";
}

/** A wait has not received its signal in time. */
export class SignalTimeout extends PermanentFailure {
  override name = "SignalTimeout";
}

/** A child job has ended without a result. */
export class ChildFailed extends PermanentFailure {
  override name = "ChildFailed";

  constructor(
    message: string,
    /** The child's position among the calls. */
    readonly index: number,
  ) {
    super(message);
  }
}

export function withOutcome(error: Error, outcome: Outcome): Error {
  return Object.defineProperty(error, OUTCOME, { value: outcome });
}
