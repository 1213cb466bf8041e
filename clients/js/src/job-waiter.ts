/**
 * Shares a few `POST /v1/messages:wait` requests among all waits of a client.
 *
 * The waits that begin in one iteration of the event loop share a request. A job cannot be added to an open
 * request, so while all connections are busy, new waits are held briefly and then merged with open requests.
 * `sprawl/client/job_waiter.py` has the same rules with their reasons. A browser keeps two requests open.
 */
import { OUTAGE_MS_MAX } from "./caller.js";
import type { Caller } from "./caller.js";
import { badAnswer, closed, SprawlError } from "./errors.js";
import type { Problem } from "./errors.js";

const CONNECTIONS_MAX = 16;
// A browser opens six connections to a host, of which long polls may use three.
const BROWSER_CONNECTIONS_MAX = 2;
// The limits of one request on a node, less the space for `waited_s`. A character has at most three bytes.
const JOBS_MAX = 2_000;
const JOBS_LENGTH_MAX = 330_000;
// A node may find out only at the start of a request that a job was skipped or has expired.
const WAIT_S = 10;
// The hold before a merge grows with the number of waits, and thus with the cost of resending them.
const HOLD_MS_PER_WAIT = 0.02;
const HOLD_MS_MIN = 5;
const HOLD_MS_MAX = 250;
const BACKOFF_MS = 50;
const BACKOFF_MS_MAX = 1_000;

/** The errors for a job that may still be published. */
export const UNPUBLISHED_CODES = ["message_not_found", "topic_not_found"];

/** One caller's wait. */
export interface Wait<Status> {
  /** Its item of a request, as JSON. */
  readonly job: string;
  /** Whether the `UNPUBLISHED_CODES` are retried. */
  readonly awaitsPublish: boolean;
  resolve(status: Status): void;
  reject(error: unknown): void;
  firstSentMs?: number;
  failuresCount?: number;
  /** The last error that was retried. */
  lastError?: SprawlError;
  group?: Group<Status>;
}

interface Line<Status> {
  index: number;
  status: Status;
  error?: Problem;
}

/** The waits that share a request, or that are queued for one. */
class Group<Status> {
  readonly waits = new Set<Wait<Status>>();
  controller?: AbortController;
  /** Whether the node still holds the request for a caller that has left. */
  hasWithdrawn = false;

  add(waits: Iterable<Wait<Status>>): void {
    for (const wait of waits) {
      this.waits.add(wait);
      wait.group = this;
    }
  }

  takeAll(): Wait<Status>[] {
    const waits = [...this.waits];
    this.waits.clear();
    return waits;
  }
}

/** Waits for jobs to become final. */
export class JobWaiter<Status> {
  /** The number of status requests in progress that explain a timeout. */
  lookupsCount = 0;
  readonly #connectionsMax: number;
  readonly #requests = new Set<Group<Status>>();
  readonly #queued = new Group<Status>();
  /** The waits that have had a retryable error. */
  readonly #delayed = new Group<Status>();
  #isFlushDue = false;
  #holdTimer?: ReturnType<typeof setTimeout>;
  #delayTimer?: ReturnType<typeof setTimeout>;

  constructor(readonly caller: Caller) {
    this.#connectionsMax = caller.isInBrowser ? BROWSER_CONNECTIONS_MAX : CONNECTIONS_MAX;
    caller.closeSignal.addEventListener("abort", () => this.#close());
  }

  /** Resolves a wait with its job's status, once the job is final or cannot be waited for. */
  add(wait: Wait<Status>): void {
    this.#queued.add([wait]);
    this.#flushSoon();
  }

  /** Forgets a wait whose caller has left. */
  withdraw(wait: Wait<Status>): void {
    if (!wait.group?.waits.has(wait)) return;
    wait.group.hasWithdrawn = true;
    this.#remove(wait, wait.group);
  }

  #close(): void {
    clearTimeout(this.#holdTimer);
    clearTimeout(this.#delayTimer);
    for (const group of [this.#queued, this.#delayed, ...this.#requests]) {
      for (const wait of this.#abort(group)) wait.reject(closed("client"));
    }
  }

  #flushSoon(): void {
    if (this.#isFlushDue || !this.#queued.waits.size) return;
    this.#isFlushDue = true;
    if (typeof setImmediate === "function") setImmediate(this.#flush);
    else setTimeout(this.#flush);
  }

  readonly #flush = (): void => {
    this.#isFlushDue = false;
    if (this.#requests.size < this.#connectionsMax) {
      this.#holdTimer = void clearTimeout(this.#holdTimer);
      this.#send(this.#queued.takeAll());
    } else if (!this.#holdTimer) {
      const holdMs = [...this.#requests].reduce((count, one) => count + one.waits.size, 0) * HOLD_MS_PER_WAIT;
      this.#holdTimer = setTimeout(this.#mergeAndFlush, Math.min(Math.max(holdMs, HOLD_MS_MIN), HOLD_MS_MAX));
    }
  };

  /** Makes room for the queued waits, or exceeds the limit if all requests are too full for that. */
  readonly #mergeAndFlush = (): void => {
    this.#holdTimer = undefined;
    if (!this.#queued.waits.size) return;
    const neededCount = Math.ceil(this.#queued.waits.size / JOBS_MAX);
    const groups = new Set([this.#queued, ...this.#requests]);
    const merged = new Set([this.#queued]);
    while (groups.size - 1 + neededCount > this.#connectionsMax) {
      const pair = choosePair([...groups]);
      if (!pair) break;
      const [kept, other] = pair[1] === this.#queued ? [pair[1], pair[0]] : pair;
      kept.add([...this.#abort(kept), ...this.#abort(other)]);
      groups.delete(other);
      merged.add(kept);
    }
    for (const group of merged) this.#send(group.takeAll());
  };

  #send(waits: Wait<Status>[]): void {
    for (const part of splitIntoRequests(waits)) {
      const group = new Group<Status>();
      group.add(part);
      group.controller = new AbortController();
      this.#requests.add(group);
      void this.#run(group, group.controller.signal);
    }
  }

  /** Closes a group's connection, which withdraws its waits from the node, and returns them. */
  #abort(group: Group<Status>): Wait<Status>[] {
    this.#requests.delete(group);
    group.controller?.abort();
    return group.takeAll();
  }

  #remove(wait: Wait<Status>, group: Group<Status>): void {
    group.waits.delete(wait);
    if (group.waits.size || !group.hasWithdrawn || !this.#requests.has(group)) return;
    this.#abort(group);
    this.#flushSoon();
  }

  #delay(wait: Wait<Status>, retryAfterS = 0): void {
    const ceilingMs = Math.min(BACKOFF_MS * 2 ** (wait.failuresCount ?? 0), BACKOFF_MS_MAX);
    wait.failuresCount = (wait.failuresCount ?? 0) + 1;
    this.#delayed.add([wait]);
    this.#delayTimer ??= setTimeout(this.#queueDelayed, Math.max((ceilingMs * (1 + Math.random())) / 2, retryAfterS * 1000));
  }

  readonly #queueDelayed = (): void => {
    this.#delayTimer = undefined;
    this.#queued.add(this.#delayed.takeAll());
    this.#flushSoon();
  };

  /** Never rejects. */
  async #run(group: Group<Status>, signal: AbortSignal): Promise<void> {
    const { caller } = this;
    let dueMs = 0;
    const poll = (allowedS: number) => {
      // A node accepts no shorter wait.
      const waitS = Math.max(allowedS, 1);
      dueMs = performance.now() + waitS * 500;
      const attempt = (url: string, leftMs: number) => this.#attempt(group, url, leftMs, waitS, signal);
      const onRetry = (error: SprawlError) => group.waits.forEach((wait) => (wait.lastError = error));
      return caller.retry(attempt, { timeoutMs: OUTAGE_MS_MAX, signal, onRetry });
    };
    const failure = await caller.longPoll(WAIT_S, poll, signal).catch((error: unknown) => ({ error }));
    if (signal.aborted) return;
    this.#requests.delete(group);
    const left = group.takeAll();
    if (failure?.error instanceof SprawlError && [400, 413].includes(failure.error.status) && left.length > 1) {
      // One invalid job must not fail the others.
      this.#send(left.splice(0, left.length >> 1));
      this.#send(left);
    } else if (failure) {
      for (const wait of left) wait.reject(failure.error);
    } else if (performance.now() < dueMs) {
      // A response ends early at the shutdown of a node.
      for (const wait of left) this.#delay(wait);
    } else {
      this.#queued.add(left);
    }
    this.#flushSoon();
  }

  /** Sends the waits that have no line yet. */
  async #attempt(group: Group<Status>, url: string, leftMs: number, waitS: number, signal: AbortSignal): Promise<void> {
    const sent = [...group.waits];
    if (!sent.length) return;
    group.hasWithdrawn = false;
    let pending = "";
    const onText = (text: string) => {
      const lines = text.split("\n");
      lines[0] = pending + lines[0]!;
      pending = lines.pop()!;
      for (const line of lines) if (line.trim()) this.#onLine(group, sent, line);
    };
    const nowMs = performance.now();
    const body = `{"jobs":[${sent.map((wait) => nextItem(wait, nowMs)).join()}],"wait_s":${waitS}}`;
    await this.caller.send("POST", `${url}/v1/messages:wait`, body, leftMs, { waitMs: waitS * 1000, signal, onText });
  }

  #onLine(group: Group<Status>, sent: Wait<Status>[], text: string): void {
    const line = JSON.parse(text) as Line<Status>;
    const wait = sent[line.index];
    if (!wait || !(line.status || line.error)) throw badAnswer("invalid line in the response to a wait");
    if (!group.waits.has(wait)) return;
    this.#remove(wait, group);
    if (!line.error) return wait.resolve(line.status);
    const error = (wait.lastError = new SprawlError(line.error));
    const isUnpublished = wait.awaitsPublish && UNPUBLISHED_CODES.includes(error.code);
    // The node has no job yet that it must find again.
    if (isUnpublished) wait.firstSentMs = undefined;
    if (isUnpublished || error.retryable || error.code === "search_limit_exceeded") this.#delay(wait, line.error.retry_after_s);
    else wait.reject(error);
  }
}

/** Returns a wait's item of the next request. With `waited_s`, the node finds the same job again. */
function nextItem(wait: Wait<unknown>, nowMs: number): string {
  const waitedMs = Math.round(nowMs - (wait.firstSentMs ??= nowMs));
  return waitedMs ? `${wait.job.slice(0, -1)},"waited_s":${waitedMs / 1000}}` : wait.job;
}

/**
 * Returns the two smallest groups of similar size that fit in one request, or else the two smallest.
 * Each merge then grows a wait's group by half, so a wait is resent only a few times.
 */
function choosePair<T extends { waits: Set<unknown> }>(groups: T[]): [T, T] | undefined {
  groups.sort((one, other) => one.waits.size - other.waits.size);
  const pairs = groups
    .slice(1)
    .map((other, index): [T, T] => [groups[index]!, other])
    .filter(([one, other]) => one.waits.size + other.waits.size <= JOBS_MAX);
  return pairs.find(([one, other]) => other.waits.size <= 2 * one.waits.size) ?? pairs[0];
}

function* splitIntoRequests<T extends { job: string }>(waits: T[]): Generator<T[]> {
  let [start, length] = [0, 0];
  for (const [index, { job }] of waits.entries()) {
    length += job.length + 1;
    if (index - start === JOBS_MAX || (length > JOBS_LENGTH_MAX && index > start)) {
      yield waits.slice(start, index);
      [start, length] = [index, job.length + 1];
    }
  }
  if (waits.length) yield waits.slice(start);
}
