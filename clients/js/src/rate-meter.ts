/** A leaky bucket that reports whether events stay within a rate. */
export class RateMeter {
  #level = 0;
  #updatedMs = performance.now();

  constructor(
    readonly ratePerS: number,
    readonly burst: number,
  ) {}

  /** Whether the rate was within the limit at the last event. */
  get isWithinLimit(): boolean {
    return this.#level <= this.burst;
  }

  record(count: number): void {
    const nowMs = performance.now();
    const leaked = ((nowMs - this.#updatedMs) * this.ratePerS) / 1000;
    // The cap bounds the recovery time after a period above the limit.
    this.#level = Math.min(Math.max(this.#level - leaked, 0) + count, 2 * this.burst);
    this.#updatedMs = nowMs;
  }
}
