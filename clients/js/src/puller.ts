/**
 * Fills a worker's free capacity from its subscriptions, in priority order.
 *
 * A subscription with a backlog is pulled without waiting, and that request also acknowledges the
 * messages that have finished since the last one. An empty one has a long poll in the background.
 * If handlers are quick, a pull also prefetches, and further pulls refill the buffer in the
 * background. Priorities apply when a message starts.
 */
import { Condition } from "./condition.js";
import type { Consumer } from "./consumer.js";
import type { Lease } from "./job.js";

/** How the puller runs handlers. */
export interface Executor {
  /** Returns the number of handlers that can start now. */
  freeCount(): number;
  start(consumer: Consumer, lease: Lease): void;
  /** Makes the worker wait for a request before it ends, and stop if the request fails. */
  track(request: Promise<unknown>): void;
}

// The second subscription gets one message for this many from the first, so that it cannot starve.
const PRIORITY_RATIO = 10;
const WAIT_MS_MAX = 60_000;
const LINGER_MS_MAX = 50;

export class Puller {
  readonly #consumers: Consumer[];
  readonly #executor: Executor;
  /** For each consumer, the messages started at higher priorities since its last turn. */
  readonly #skippedCounts: number[];
  /** The time for which handlers may block the event loop before the leases are extended. */
  readonly #blockedMsMax: number;
  readonly #changed = new Condition();
  #hasChanged = false;
  #isStopping = false;

  /** @param consumers Highest priority first. */
  constructor(consumers: Consumer[], executor: Executor) {
    this.#consumers = consumers;
    this.#executor = executor;
    this.#skippedCounts = consumers.map(() => 0);
    this.#blockedMsMax = Math.min(...consumers.map(({ config }) => (config.lease_s * 1000) / 8));
  }

  /** Pulls until `stop`. Rejects with the error of a pull that cannot be retried. */
  async run(): Promise<void> {
    while (!this.#isStopping) {
      this.#hasChanged = false;
      if ((await this.#fillCapacity()) || this.#hasChanged) continue;
      for (const consumer of this.#consumers) if (!consumer.isPrefetching) consumer.flushAcks();
      await this.#changed.waitFor(() => this.#hasChanged, this.#expireBuffers());
    }
  }

  /** Reports that a handler or a long poll has finished. */
  wake(): void {
    if (this.#hasChanged) return;
    this.#hasChanged = true;
    this.#changed.notify();
  }

  stop(): void {
    this.#isStopping = true;
    for (const consumer of this.#consumers) consumer.stop();
    this.wake();
  }

  get #freeCount(): number {
    return this.#isStopping ? 0 : this.#executor.freeCount();
  }

  /** Offers the free capacity to each subscription. Returns true as soon as one may have more. */
  async #fillCapacity(): Promise<boolean> {
    const lastRank = this.#consumers.length - 1;
    for (let rank = lastRank; rank > 0 && this.#freeCount; rank--) {
      const turnsCount = Math.floor(this.#skippedCounts[rank]! / (PRIORITY_RATIO * rank));
      if (turnsCount) await this.#pull(rank, turnsCount);
    }
    for (const [rank, consumer] of this.#consumers.entries()) {
      // A long poll returns a backlog at once too, but a lower priority would not wait for it.
      const needsPull = rank < lastRank || consumer.hasPendingAcks || consumer.buffer.length || consumer.refill;
      if (this.#freeCount && needsPull && (await this.#pull(rank, Infinity))) return true;
      if (!this.#freeCount) break;
      // The pull may have overtaken a release, whose messages still precede the lower priorities.
      if (rank < lastRank && (await consumer.waitForRelease())) return true;
      if (consumer.hasPendingAcks || consumer.isLongPolling || consumer.buffer.length || consumer.refill) continue;
      this.#executor.track(consumer.longPoll(this.#freeCount).then(() => this.wake()));
    }
    return false;
  }

  /** Starts up to `countMax` messages of a subscription. Returns whether it may have more. */
  async #pull(rank: number, countMax: number): Promise<boolean> {
    const consumer = this.#consumers[rank]!;
    const count = Math.min(this.#freeCount, countMax);
    const wasBuffered = consumer.buffer.length > 0;
    this.#skippedCounts[rank] = 0;
    const beganMs = performance.now();
    consumer.window.share = countMax === Infinity ? 1 : 1 / (PRIORITY_RATIO * rank);
    if (!wasBuffered && !consumer.isLongPolling) {
      if (!consumer.refill && consumer.window.size) this.#startRefill(consumer, count + consumer.window.size);
      await (consumer.refill ?? consumer.pull(count));
    }
    const pullMs = performance.now() - beganMs;
    const startedCount = await this.#startHandlers(consumer, count);
    if (!startedCount) return wasBuffered;
    this.#refill(consumer);
    this.#consumers.forEach((other, otherRank) => {
      if (otherRank > rank) this.#skippedCounts[otherRank]! += startedCount;
      if (other !== consumer && !other.isPrefetching) other.flushAcks(); // Its next pull may be far off.
    });
    if (startedCount === count && !consumer.isPrefetching) await this.#linger(count, pullMs / 2);
    return wasBuffered || startedCount === count || consumer.canRefill;
  }

  /** Pulls in the background once a third of the prefetch window is unused. */
  #refill(consumer: Consumer): void {
    if (consumer.refill || !consumer.canRefill || consumer.isLongPolling || this.#isStopping) return;
    const size = consumer.window.size;
    const count = size + Math.floor(this.#freeCount * consumer.window.share) - consumer.buffer.length;
    if (size && count >= size / 3) this.#startRefill(consumer, count);
  }

  #startRefill(consumer: Consumer, count: number): void {
    consumer.refill = consumer.pull(count, { isPrefetch: true }).then(() => {
      consumer.refill = undefined;
      this.#refill(consumer);
      this.wake();
    });
    this.#executor.track(consumer.refill);
  }

  /**
   * Waits briefly for handlers to finish if the next pull would be much smaller than the last.
   * Otherwise small and large pulls keep alternating, which halves the throughput of quick handlers.
   */
  async #linger(lastCount: number, timeoutMs: number): Promise<void> {
    if (this.#freeCount >= Math.floor(lastCount / 2)) return;
    const endMs = performance.now() + Math.min(timeoutMs, LINGER_MS_MAX);
    while (this.#freeCount && this.#freeCount < lastCount && endMs - performance.now() >= 1) {
      this.#hasChanged = false;
      await this.#changed.waitFor(() => this.#hasChanged, endMs - performance.now());
      this.#hasChanged = true;
    }
  }

  async #startHandlers(consumer: Consumer, countMax: number): Promise<number> {
    const acks = this.#consumers.flatMap(({ acksBeforeStart }) => [...acksBeforeStart]);
    if (consumer.buffer.length && (acks.length || consumer.needsConfirmation(countMax))) {
      await Promise.all([consumer.confirmStarts(countMax), ...acks]);
      this.#hasChanged = true; // Messages may have been dropped, or have arrived meanwhile.
    }
    let count = 0;
    for (let sinceMs = performance.now(); count < countMax; count++) {
      const lease = consumer.take();
      if (!lease) break;
      lease.isStarted = true;
      this.#executor.start(consumer, lease);
      if (performance.now() - sinceMs < this.#blockedMsMax) continue;
      // No timer fires while handlers block the event loop, so the leases would expire.
      await new Promise((resolve) => setTimeout(resolve));
      await Promise.all(this.#consumers.map((one) => one.extendLeases()));
      sinceMs = performance.now();
    }
    return count;
  }

  /** Releases the messages that have waited too long for capacity. Returns when to check again. */
  #expireBuffers(): number | undefined {
    let nextMs: number | undefined;
    for (const consumer of this.#consumers) {
      if (!consumer.buffer.length) continue;
      const leftMs = consumer.buffer[0]!.startByMs - performance.now();
      if (leftMs <= 0) consumer.releaseBuffer();
      else nextMs = Math.min(nextMs ?? WAIT_MS_MAX, leftMs);
    }
    return nextMs;
  }
}
