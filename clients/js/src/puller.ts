/** Runs the actions of a `Scheduler` for a worker. */
import type { Consumer } from "./consumer.js";
import type { Lease } from "./job.js";
import { Scheduler } from "./scheduler.js";
import type { Pull, SourceState } from "./scheduler.js";

/** How the puller runs handlers. */
export interface Executor {
  /** Returns the number of handlers that can start now. */
  freeCount(): number;
  start(consumer: Consumer, lease: Lease): void;
  /** Makes the worker wait for a request before it ends, and stop if the request fails. */
  track(request: Promise<unknown>): void;
}

const TIMER_MS_MAX = 60_000;

export class Puller {
  readonly #consumers: Map<SourceState<Lease>, Consumer>;
  readonly #executor: Executor;
  readonly #scheduler: Scheduler<Lease>;
  /** The time for which handlers may block the event loop before the leases are extended. */
  readonly #blockedMsMax: number;
  /** Messages that have capacity, but whose handlers have not started. No others get any meanwhile. */
  readonly #starting: [Consumer, Lease[]][] = [];
  #isAwake = false;
  #isStopping = false;
  #timer?: ReturnType<typeof setTimeout>;
  #timerMs = Infinity;

  /** @param consumers Highest priority first. */
  constructor(consumers: Consumer[], executor: Executor) {
    this.#consumers = new Map(consumers.map((consumer) => [consumer.state, consumer]));
    this.#executor = executor;
    this.#scheduler = new Scheduler([...this.#consumers.keys()]);
    this.#blockedMsMax = Math.min(...consumers.map(({ config }) => (config.lease_s * 1000) / 8));
  }

  /** Reports a change, such as free capacity. Handlers that finish together share requests. */
  wake(): void {
    if (this.#isAwake) return;
    this.#isAwake = true;
    queueMicrotask(() => {
      this.#isAwake = false;
      this.#advance();
    });
  }

  /** Ends the polls, sends the pending acks and releases the messages that have not started. */
  stop(): void {
    this.#isStopping = true;
    clearTimeout(this.#timer);
    this.#scheduler.close(performance.now());
    this.#advance();
  }

  #advance(nowMs = performance.now()): void {
    const scheduler = this.#scheduler;
    for (const action of scheduler.advance(this.#starting.length ? 0 : this.#executor.freeCount(), nowMs)) {
      const consumer = this.#consumers.get(action.source)!;
      if (action.kind === "pull") this.#executor.track(this.#pull(consumer, action));
      else if (action.kind === "stop") consumer.stopPoll(action.pull);
      else if (action.kind === "ack") consumer.ack(action.messages);
      else if (action.kind === "release") void this.#release(consumer, action.messages);
      else if (this.#starting.push([consumer, action.messages]) === 1) this.#executor.track(this.#startAll());
    }
    // A timer that fires early is harmless, and cheaper than a new one for each message.
    if (scheduler.wakeMs >= this.#timerMs) return;
    clearTimeout(this.#timer);
    this.#timerMs = scheduler.wakeMs;
    const onTimer = () => {
      this.#timerMs = Infinity;
      this.#advance();
    };
    this.#timer = setTimeout(onTimer, Math.min(scheduler.wakeMs - nowMs, TIMER_MS_MAX));
  }

  async #pull(consumer: Consumer, pull: Pull<Lease>): Promise<void> {
    const { leases, receivedCount, holdMs, hasStaleAck } = await consumer.pull(pull);
    const nowMs = performance.now();
    // A seek may have revoked the leases of the buffered messages too.
    if (hasStaleAck) this.#scheduler.releaseBuffer(pull.source, nowMs);
    this.#scheduler.complete(pull, leases, receivedCount, holdMs, nowMs);
    this.#advance(nowMs);
  }

  async #release(consumer: Consumer, leases: Lease[]): Promise<void> {
    await consumer.release(leases.filter((lease) => !lease.isReleased));
    this.#scheduler.confirmRelease(consumer.state);
    this.wake();
  }

  async #startAll(): Promise<void> {
    await Promise.resolve(); // A handler may call the worker, which must not interrupt `#advance`.
    for (const [consumer, leases] of this.#starting) await this.#startHandlers(consumer, leases);
    this.#starting.length = 0;
    this.wake();
  }

  async #startHandlers(consumer: Consumer, leases: Lease[]): Promise<void> {
    const consumers = [...this.#consumers.values()];
    // They have waited so long that a cancellation or a pause may have occurred.
    if (performance.now() - leases[0]!.checkedMs > consumer.state.window.uncheckedMs) await consumer.heartbeats.check();
    const acks = consumers.flatMap(({ acksBeforeStart }) => [...acksBeforeStart]);
    if (acks.length || leases.some((lease) => lease.needsConfirmation)) {
      await Promise.all([consumer.confirmStarts(leases), ...acks]);
    }
    const unusable: Lease[] = [];
    let sinceMs = performance.now();
    for (const lease of leases) {
      // No timer fires while handlers block the event loop, so the leases would expire.
      if (performance.now() - sinceMs >= this.#blockedMsMax) {
        await new Promise((resolve) => setTimeout(resolve));
        await Promise.all(consumers.map((one) => one.extendLeases()));
        sinceMs = performance.now();
      }
      if (this.#isStopping || lease.isReleased || lease.needsConfirmation || lease.untilMs <= sinceMs) unusable.push(lease);
      else {
        lease.isStarted = true;
        this.#executor.start(consumer, lease);
      }
    }
    void consumer.release(unusable.filter((lease) => !lease.isReleased));
  }
}
