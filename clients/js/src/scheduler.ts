/**
 * Decides when a worker pulls, starts, acknowledges and releases messages.
 *
 * This is a state machine without I/O or a clock. It is a port of `sprawl/client/_scheduler.py`
 * without Celery's rules, and both must pass the scenarios in `tests/clients/scheduler_scenarios.json`.
 * That module gives the reasons for the rules. In a browser, a source has one poll at a time.
 */
import type { PrefetchWindow } from "./prefetch.js";

export const REQUEST_MESSAGES_MAX = 10_000;
// The second subscription gets one message for this many from the first, so that it cannot starve.
const PRIORITY_RATIO = 10;
const POLL_WAIT_MS_MAX = 10_000;
// The time for which a poll may outlast the capacity that it asked for.
const POLL_GRACE_MS = 1_000;
// A poll for one message is also full without a backlog. This many in a row count as a backlog.
const FULL_POLLS_MAX = 64;
const HOLD_MS = 1_000;
const LINGER_MS_MAX = 50;
const RELEASE_WAIT_MS = 2_000;
const SLOW_PULL_MS = 1_000;

/** Returns the duration of a long poll. After half a lease, its starts would need a confirmation. */
export function pollWaitMs(leaseMs: number): number {
  return Math.min(Math.floor(leaseMs / 3), POLL_WAIT_MS_MAX);
}

/** The scheduling state of one subscription, whose messages have the type `M`. */
export class SourceState<M> {
  isClosed = false;
  /** Leased messages that wait for capacity, each with the time at which to release it. */
  readonly buffer: { untilMs: number; message: M }[] = [];
  /** Finished messages that no request has carried yet. The worker adds them until the source is closed. */
  readonly acks: M[] = [];
  /** The pending pull that does not wait. There are no polls meanwhile. */
  pull?: Pull<M>;
  readonly polls: Pull<M>[] = [];
  /** Whether the last response showed that nothing is left, and nothing can have arrived unnoticed. */
  isEmpty = false;
  fullPollsCount = FULL_POLLS_MAX;
  /** Until then, handlers are expected to finish the last prefetch and cause another pull. */
  prefetchedUntilMs = -Infinity;
  canRefill = false;
  /** Messages started at higher priorities for which this source has not had a turn. */
  skippedCount = 0;
  releasesCount = 0;
  releaseUntilMs = -Infinity;
  /** Until `lingerUntilMs`, the next pull waits for this much capacity. */
  lingerCount = 0;
  lingerUntilMs = -Infinity;
  unusableSinceMs = Infinity;

  /**
   * @param waitMs The duration of a long poll.
   * @param pollsMax The number of long polls that may wait at once.
   */
  constructor(
    readonly waitMs: number,
    readonly window: PrefetchWindow,
    readonly pollsMax = 4,
  ) {}
}

/** Acknowledge `acks` and lease up to `count` messages. Report it to `Scheduler.complete`. */
export interface Pull<M> {
  readonly kind: "pull";
  readonly source: SourceState<M>;
  readonly count: number;
  readonly waitMs: number;
  readonly acks: M[];
  /** The part of `count` for which there was free capacity. The rest is prefetched. */
  readonly reservedCount: number;
  readonly beganMs: number;
  isStopping: boolean;
  mayPrecedeRelease: boolean;
}

/** A stopped poll still completes, possibly with messages. Report a release to `confirmRelease`. */
export type Action<M> =
  | Pull<M>
  | { kind: "stop"; source: SourceState<M>; pull: Pull<M> }
  | { kind: "start" | "ack" | "release"; source: SourceState<M>; messages: M[] };

/** Divides a worker's capacity between its sources. Call `advance` after every change. */
export class Scheduler<M> {
  /** The time at which to call `advance` even if nothing has changed. */
  wakeMs = Infinity;
  #sources: SourceState<M>[];
  readonly #actions: Action<M>[] = [];
  #nowMs = 0;
  #freeCount = 0;
  /** The free capacity for which no pull is pending. */
  #unreservedCount = 0;

  /** @param sources Highest priority first. */
  constructor(sources: SourceState<M>[]) {
    this.#sources = sources;
  }

  /** Stops pulling, sends the pending acks and releases the buffered messages. */
  close(nowMs: number): void {
    for (const source of this.#sources) {
      source.isClosed = true;
      this.releaseBuffer(source, nowMs);
      this.#stopPolls(source);
    }
    this.#sources = [];
  }

  /** Returns the buffered messages, so that other workers can start them. */
  releaseBuffer(source: SourceState<M>, nowMs: number): void {
    this.#flushAcks(source);
    source.prefetchedUntilMs = -Infinity;
    source.window.reset();
    if (!source.buffer.length) return;
    this.#actions.push({ kind: "release", source, messages: source.buffer.splice(0).map((one) => one.message) });
    source.releasesCount++;
    source.releaseUntilMs = nowMs + RELEASE_WAIT_MS;
  }

  /** Records the end of a release, whatever its result. */
  confirmRelease(source: SourceState<M>): void {
    source.isEmpty = false;
    if (!--source.releasesCount) source.releaseUntilMs = -Infinity;
    if (source.pull) source.pull.mayPrecedeRelease = true;
  }

  /**
   * Records the response to a pull. Call `advance` with the same time next.
   *
   * @param receivedCount The size of the response, including messages that need no start.
   * @param holdMs The shortest time for which the messages may wait for capacity.
   */
  complete(pull: Pull<M>, messages: M[], receivedCount: number, holdMs: number, nowMs: number): void {
    const { source, count, reservedCount } = pull;
    const pullMs = nowMs - pull.beganMs;
    const isPrefetch = count > reservedCount;
    const isFull = receivedCount >= count;
    const hasMore = receivedCount >= Math.max(reservedCount, 1);
    if (pull === source.pull) {
      source.pull = undefined;
      source.fullPollsCount = hasMore ? FULL_POLLS_MAX : 0;
      source.window.recordRoundTrip(pullMs);
      if (isFull && !isPrefetch) {
        source.lingerCount = count;
        source.lingerUntilMs = nowMs + Math.min(pullMs / 2, LINGER_MS_MAX);
      }
    } else {
      source.polls.splice(source.polls.indexOf(pull), 1);
      source.fullPollsCount = isFull ? source.fullPollsCount + (count === 1 ? 1 : FULL_POLLS_MAX) : 0;
    }
    source.isEmpty = !hasMore && !pull.mayPrecedeRelease && !pull.isStopping;
    source.canRefill = isPrefetch && isFull;
    if (!isFull) source.window.recordShortResponse(receivedCount);
    const untilMs = nowMs + Math.max(holdMs || -Infinity, isPrefetch ? source.window.holdMs(pullMs) : HOLD_MS);
    // A rate limit can hold messages for minutes, which acks must not wait for.
    source.prefetchedUntilMs = isPrefetch ? Math.min(untilMs, nowMs + HOLD_MS) : -Infinity;
    for (const message of messages) source.buffer.push({ untilMs, message });
    if (source.isClosed) this.releaseBuffer(source, nowMs);
  }

  /** Returns what to do now, given the number of messages that can start. */
  advance(freeCount: number, nowMs: number): Action<M>[] {
    this.#nowMs = nowMs;
    this.wakeMs = Infinity;
    this.#freeCount = this.#unreservedCount = Math.max(freeCount, 0);
    for (const source of this.#sources) {
      if (source.buffer[0] && source.buffer[0].untilMs < nowMs) this.releaseBuffer(source, nowMs);
      if (this.#freeCount) source.unusableSinceMs = Infinity;
    }
    for (let rank = this.#sources.length - 1; rank > 0; rank--) this.#offerTurn(rank);
    for (let rank = 0; rank < this.#sources.length && this.#unreservedCount; rank++) {
      if (this.#offer(rank)) break;
    }
    for (const source of this.#sources) this.#maintain(source);
    return this.#actions.splice(0);
  }

  /** Gives a lower priority its share of the capacity, so that it cannot starve. */
  #offerTurn(rank: number): void {
    const source = this.#sources[rank]!;
    const count = Math.min(Math.floor(source.skippedCount / (PRIORITY_RATIO * rank)), this.#unreservedCount);
    if (!count) return;
    source.window.share = 1 / (PRIORITY_RATIO * rank);
    // Higher priorities start messages during its pulls, so it keeps the turns that are left.
    if (source.buffer.length) return void (source.skippedCount -= PRIORITY_RATIO * rank * this.#start(rank, count));
    if (!source.pull) this.#request(source, count, true);
    if (source.pull) this.#unreservedCount -= count;
  }

  /** Offers the capacity to a source. Returns whether lower priorities must wait. */
  #offer(rank: number): boolean {
    const source = this.#sources[rank]!;
    source.window.share = 1;
    if (this.#start(rank, this.#unreservedCount)) source.skippedCount = 0;
    if (!this.#unreservedCount || source.pull || this.#isDelayed(source)) return true;
    // A lower priority could take capacity that a backlog of this source should get.
    const isContended = this.#sources.some(
      (other, otherRank) => otherRank > rank && (other.buffer.length || !(other.polls.length || other.isEmpty)),
    );
    this.#request(source, this.#unreservedCount, isContended);
    return !!source.pull;
  }

  /** Starts up to `countMax` buffered messages, and returns their number. */
  #start(rank: number, countMax: number): number {
    const source = this.#sources[rank]!;
    const messages = source.buffer.splice(0, countMax).map((one) => one.message);
    if (!messages.length) return 0;
    this.#actions.push({ kind: "start", source, messages });
    this.#freeCount -= messages.length;
    this.#unreservedCount -= messages.length;
    for (const lower of this.#sources.slice(rank + 1)) if (!lower.polls.length) lower.skippedCount += messages.length;
    if (this.#freeCount >= Math.floor(source.lingerCount / 2)) source.lingerUntilMs = -Infinity;
    return messages.length;
  }

  /** Pulls up to `count` messages, or begins a long poll. */
  #request(source: SourceState<M>, count: number, isContended: boolean): void {
    const { polls } = source;
    const hasBacklog = isContended || source.fullPollsCount >= FULL_POLLS_MAX;
    if (polls.length) {
      // This saves the request of the acks. With a backlog, polls would never give way to pulls.
      if (!source.acks.length || polls.length >= source.pollsMax || hasBacklog) return;
      this.#poll(source, polls.reduce((left, poll) => left - poll.count, this.#freeCount));
    } else if (source.isEmpty || !hasBacklog) this.#poll(source, this.#freeCount);
    else source.pull = this.#pull(source, count + source.window.size, count, 0);
  }

  #poll(source: SourceState<M>, count: number): void {
    source.skippedCount = 0;
    if (count > 0) source.polls.push(this.#pull(source, count, count, source.waitMs));
  }

  #pull(source: SourceState<M>, count: number, reservedCount: number, waitMs: number): Pull<M> {
    const pull: Pull<M> = {
      kind: "pull",
      source,
      count: Math.min(count, REQUEST_MESSAGES_MAX),
      waitMs,
      acks: source.acks.splice(0, REQUEST_MESSAGES_MAX),
      reservedCount: Math.min(reservedCount, REQUEST_MESSAGES_MAX),
      beganMs: this.#nowMs,
      isStopping: false,
      mayPrecedeRelease: false,
    };
    this.#actions.push(pull);
    source.lingerUntilMs = -Infinity;
    return pull;
  }

  /** Returns whether a source's next pull waits for more capacity, or for a release. */
  #isDelayed(source: SourceState<M>): boolean {
    if (this.#freeCount < source.lingerCount && this.#isBefore(source.lingerUntilMs)) return true;
    return source !== this.#sources.at(-1) && this.#isBefore(source.releaseUntilMs);
  }

  /** Returns whether a deadline is ahead, and if so wakes up at it. */
  #isBefore(deadlineMs: number): boolean {
    if (deadlineMs <= this.#nowMs) return false;
    this.wakeMs = Math.min(this.wakeMs, deadlineMs);
    return true;
  }

  /** Releases or refills a source's buffer, and handles the acks and polls that are left. */
  #maintain(source: SourceState<M>): void {
    if (source.buffer[0] && !this.#isBefore(source.buffer[0].untilMs)) this.releaseBuffer(source, this.#nowMs);
    if (source.canRefill && !source.pull && !source.polls.length) this.#refill(source);
    if (source.acks.length && !this.#expectsPull(source)) this.#flushAcks(source);
    if (this.#freeCount) return;
    if (source.polls.length) {
      source.unusableSinceMs = Math.min(source.unusableSinceMs, this.#nowMs);
      if (!this.#isBefore(source.unusableSinceMs + POLL_GRACE_MS)) this.#stopPolls(source);
    } else source.isEmpty = false; // Messages can arrive unnoticed from now on.
  }

  /** Prefetches once a third of the window is unused. */
  #refill(source: SourceState<M>): void {
    const { size, share } = source.window;
    const count = size + Math.floor(this.#freeCount * share) - source.buffer.length;
    if (size && count >= size / 3) source.pull = this.#pull(source, count, 0, 0);
  }

  /** Returns whether a pull is likely to send the pending acks soon. */
  #expectsPull(source: SourceState<M>): boolean {
    if (source.pull) return this.#isBefore(source.pull.beganMs + SLOW_PULL_MS);
    return (!source.polls.length && this.#isBefore(source.prefetchedUntilMs)) || this.#isBefore(source.lingerUntilMs);
  }

  #flushAcks(source: SourceState<M>): void {
    if (source.acks.length) this.#actions.push({ kind: "ack", source, messages: source.acks.splice(0) });
  }

  #stopPolls(source: SourceState<M>): void {
    for (const pull of source.polls.filter((poll) => !poll.isStopping)) {
      pull.isStopping = true;
      this.#actions.push({ kind: "stop", source, pull });
    }
  }
}
