/**
 * Decides how many messages a worker leases before it has the capacity to start them.
 *
 * `sprawl/client/_prefetch.py` has the same rules, and gives their reasons.
 */
import type { WireMessage } from "./message.js";
import type { SubscriptionConfig } from "./subscriptions.js";

const ROUND_TRIPS = 3;
const HORIZON_MS_MAX = 500;
const HOLD_MS_MIN = 250;
const UNCHECKED_MS_MIN = 50;
const PULL_SAMPLES = 8;
const JOB_SAMPLES = 16;
const DEFAULT_MAX_IN_FLIGHT = 1_000;

/** Estimates the jobs of one subscription that a worker finishes in three round trips. */
export class PrefetchWindow {
  /** The fraction of the worker's capacity that the subscription can expect: less than 1 while it takes turns. */
  share = 1;
  #sizeMax: number;
  #isFair = false;
  readonly #concurrency: number;
  readonly #leaseMs: number;
  readonly #pullsMs: number[] = [];
  #horizonMs = 0;
  #jobMs = 0;
  /** Grows by one with each finished job, as in TCP slow start. */
  #limit = -JOB_SAMPLES;

  constructor(config: SubscriptionConfig, concurrency: number, sizeMax: number) {
    this.#sizeMax = sizeMax;
    this.#concurrency = concurrency;
    this.#leaseMs = config.lease_s * 1000;
    this.applyConfig(config);
  }

  /** Applies the subscription's current limits. Prefetching stays off once they forbid it. */
  applyConfig(config: SubscriptionConfig): void {
    this.#isFair = !!config.fair;
    if (!allowsPrefetch(config)) this.#turnOff();
  }

  /** Turns prefetching off once fair delivery has keys or priorities to choose between. */
  recordMessages(messages: readonly WireMessage[]): void {
    // It divides leases between keys, so each lease must then be a running handler.
    if (this.#isFair && this.#sizeMax && messages.some(hasKeyOrPriority)) this.#turnOff();
  }

  #turnOff(): void {
    this.#sizeMax = 0;
    this.reset();
  }

  /** The number of messages to keep buffered or requested. */
  get size(): number {
    const wanted = Math.floor((this.#concurrency * this.#horizonMs) / Math.max(this.#jobMs, 0.001));
    // The slow-start limit grows only with this subscription's jobs, so the share does not apply.
    return Math.max(Math.min(Math.ceil(Math.min(wanted, this.#sizeMax) * this.share), this.#limit), 0);
  }

  /** Returns how long the messages of a pull that took `pullMs` may wait for a handler. */
  holdMs(pullMs: number): number {
    // If the event loop was blocked during the pull, their leases may have expired already.
    return Math.min(Math.max(2 * this.#horizonMs, HOLD_MS_MIN), this.#leaseMs / 2 - pullMs);
  }

  /** The wait after which a message starts only once a node has checked for its cancellation. */
  get uncheckedMs(): number {
    return Math.max(2 * this.#horizonMs, UNCHECKED_MS_MIN);
  }

  /** Records the time for which a job used the worker's capacity. */
  recordJob(durationMs: number): void {
    this.#jobMs += (durationMs - this.#jobMs) / (this.#jobMs ? JOB_SAMPLES : 1);
    if (this.#limit < this.#sizeMax) this.#limit++;
  }

  /** Records the duration of a pull that did not wait. */
  recordRoundTrip(durationMs: number): void {
    if (this.#pullsMs.push(durationMs) > PULL_SAMPLES) this.#pullsMs.shift();
    this.#horizonMs = Math.min(ROUND_TRIPS * Math.min(...this.#pullsMs), HORIZON_MS_MAX);
  }

  /** Shrinks the window after a pull that was not full, because other workers may be idle. */
  recordShortResponse(receivedCount: number): void {
    this.#limit = Math.min(this.#limit, Math.floor(receivedCount / 2));
  }

  /** Stops prefetching until enough jobs have finished for a new estimate. */
  reset(): void {
    this.#limit = -JOB_SAMPLES;
  }
}

function hasKeyOrPriority(wire: WireMessage): boolean {
  return !!(wire.key || wire.key_base64 || wire.headers?.["sprawl-priority"]);
}

function allowsPrefetch(config: SubscriptionConfig): boolean {
  const { max_rate, max_in_flight_per_key, max_in_flight = DEFAULT_MAX_IN_FLIGHT } = config;
  // A buffered message counts against these limits.
  return !(max_rate || max_in_flight_per_key || max_in_flight < DEFAULT_MAX_IN_FLIGHT);
}
