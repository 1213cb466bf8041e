/**
 * Estimates the time on the nodes. A binary batch carries its own timestamp, and the local clock
 * can be far off, especially in a browser.
 */
export class BrokerClock {
  #offsetMs = 0;
  /** The last time that was parsed. A `Date` header changes only once a second. */
  #parsed = { time: "", timeMs: NaN };

  now(): number {
    return Date.now() + this.#offsetMs;
  }

  /**
   * Makes the smallest correction that agrees with the time in a response that has just arrived.
   *
   * @param sentMs The local time at which the request was sent.
   * @param toleranceMs How far `time` may be behind the node's clock.
   */
  observe(time: string, sentMs: number, toleranceMs: number): void {
    if (time !== this.#parsed.time) this.#parsed = { time, timeMs: Date.parse(time) };
    const { timeMs } = this.#parsed;
    if (Number.isNaN(timeMs)) return;
    const [minMs, maxMs] = [timeMs - Date.now(), timeMs + toleranceMs - sentMs];
    this.#offsetMs = Math.min(Math.max(this.#offsetMs, minMs), maxMs);
  }
}
