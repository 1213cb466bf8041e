import { RateMeter } from "./rate-meter.js";

/**
 * The message rates up to which a client's producers may send JSON to save requests. JSON needs an
 * idempotency key per message, and a node remembers only a limited number of keys.
 */
export class KeyBudget {
  /** Applies when each partition would get only a few messages. */
  readonly sparse = new RateMeter(200, 2_000);
  /** Applies after the client has exceeded a request quota. */
  readonly throttled = new RateMeter(1_500, 100_000);

  /** Counts messages in either format, so that a client above a rate uses no keys at all. */
  record(count: number): void {
    this.sparse.record(count);
    this.throttled.record(count);
  }
}
