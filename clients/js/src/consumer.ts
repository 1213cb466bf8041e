/** A worker's requests to one subscription: pulls, lease extensions and settlements. */
import { segment } from "./caller.js";
import type { CallOptions, Caller } from "./caller.js";
import { Condition } from "./condition.js";
import { decryptAll } from "./encrypted-messages.js";
import { SprawlError } from "./errors.js";
import { Heartbeats } from "./heartbeats.js";
import { ACK, Lease, RELEASE } from "./job.js";
import type { ProgressSink, Settlement, WireJob } from "./job.js";
import { randomHex } from "./message.js";
import { PULL_OUTPUT_BYTES_MAX, PULL_OUTPUTS_MAX, REQUEST_OUTPUT_BYTES_MAX } from "./outputs.js";
import type { Output } from "./outputs.js";
import { PrefetchWindow } from "./prefetch.js";
import { warnOnce } from "./reporting.js";
import { pollWaitMs, REQUEST_MESSAGES_MAX, SourceState } from "./scheduler.js";
import type { Pull } from "./scheduler.js";
import { subscriptionPath } from "./subscriptions.js";
import type { SubscriptionConfig } from "./subscriptions.js";

/** What the consumers of a worker share. */
export interface ConsumerContext {
  caller: Caller;
  workerName: string;
  concurrency: number;
  maxPrefetch: number;
  outageTimeoutMs: number;
  onRetry: NonNullable<CallOptions["onRetry"]>;
  report(error: unknown): void;
  /** Makes the worker wait for a request before it ends. */
  track(request: Promise<unknown>): void;
}

type RequestHeaders = Record<string, string>;

interface Results {
  results?: string[];
}

interface Page extends Results {
  messages: WireJob[];
  topic?: string;
  prefetched?: boolean;
}

/** What the messages of one pull have in common. */
interface Delivery {
  topic: string;
  receivedMs: number;
  isPrefetched: boolean;
  isLate: boolean;
}

/** The response to a pull. `Scheduler.complete` describes the fields. */
interface PullResult {
  leases: Lease[];
  receivedCount: number;
  holdMs: number;
  hasStaleAck: boolean;
}

/** An attempt whose handler has run. */
interface Finished {
  attempt: number;
  settlement: Settlement;
  isRefundable: boolean;
  output: Output | undefined;
}

const UNCONFIRMED_MAX = 2 * REQUEST_MESSAGES_MAX;
const CONFIG_REFRESH_MS = 10_000;
// The least time that a request gets in addition to `outageTimeoutMs`.
const REQUEST_MS_MIN = 1_000;
const STOP_TIMEOUT_MS = 2_000;
const STOP_PAUSES_MS = [100, 200, 500, 1_000, 2_000, 4_000];

export class Consumer {
  readonly state: SourceState<Lease>;
  /** The pending acks of messages with confirmed starts, which may have no attempt left. */
  readonly acksBeforeStart = new Set<Promise<unknown>>();
  readonly heartbeats: Heartbeats;
  readonly progress: ProgressSink;
  readonly #context: ConsumerContext;
  readonly #name: string;
  readonly #path: string;
  readonly #headers: RequestHeaders;
  /** The buffered and running messages, by id. */
  readonly #leases = new Map<string, Lease>();
  /** The acks and terms that no node has confirmed, by message id. */
  readonly #unconfirmed = new Map<string, Finished>();
  /** Messages to acknowledge at the end of this microtask. */
  readonly #urgent: Lease[] = [];
  /** Ends the wait of each long poll. */
  readonly #pollStops = new Map<Pull<Lease>, () => void>();
  readonly #pullIdPrefix = randomHex(12);
  readonly #extender: ReturnType<typeof setInterval>;
  readonly #closed = new AbortController();
  #configLoadedMs = performance.now();
  #configReload?: Promise<void>;
  #maxAttempts?: number;
  #extensionsCount = 0;
  #pullsCount = 0;

  constructor(
    context: ConsumerContext,
    name: string,
    readonly config: SubscriptionConfig,
  ) {
    this.#context = context;
    const window = new PrefetchWindow(config, context.concurrency, context.maxPrefetch);
    this.state = new SourceState(pollWaitMs(config.lease_s * 1000), window, context.caller.isInBrowser ? 1 : undefined);
    this.#maxAttempts = config.max_attempts;
    this.#path = subscriptionPath(name);
    this.#name = name;
    const actions = {
      recall: (leases: Lease[]) => void this.release(leases),
      restore: (leases: Lease[]) => void this.#extendAll(leases),
    };
    this.heartbeats = new Heartbeats(context.caller, this.#path, this.#leases, actions, this.#closed.signal);
    this.progress = { report: (...report) => this.heartbeats.report(...report), reject: (error) => context.report(error) };
    this.#headers = { "Worker-Name": context.workerName };
    const extend = () => this.#extensionsCount || void this.extendLeases();
    this.#extender = setInterval(extend, (config.lease_s * 1000) / 4);
  }

  /** Sends a pull with its acks, and tracks the leases that it returns. */
  async pull(pull: Pull<Lease>): Promise<PullResult> {
    const { lease_s, max_rate, max_rate_per_key } = this.config;
    const { caller } = this.#context;
    const isPrefetch = pull.count > pull.reservedCount;
    if (isPrefetch && pull.beganMs - this.#configLoadedMs > CONFIG_REFRESH_MS) this.#configReload = this.#reloadConfig();
    // In a browser, a poll can wait for a connection first.
    if (pull.waitMs && caller.isInBrowser) this.ack(pull.acks.splice(0));
    const page = await caller.longPoll(pull.waitMs / 1000, (waitS) => this.#requestPage(pull, waitS));
    const receivedCount = page.messages.length;
    const topic = page.topic ?? "";
    if (caller.encryption) {
      page.messages = await decryptAll(caller.encryption, page.messages, (wire, error) => {
        this.#context.report(error);
        this.#settle({ verb: "nack", fields: { reason: error.message } }, [new Lease(wire, topic)]);
      });
    }
    this.state.window.recordMessages(page.messages);
    // A released message has used up its share of a rate limit, so it is kept until the next is due.
    const hasKey = page.messages.some((wire) => wire.key || wire.key_base64);
    const holdMs = Math.max(...[max_rate, hasKey && max_rate_per_key].map((rate) => (rate ? 1000 / rate : 0)));
    const nowMs = performance.now();
    // The leases in a late response may have expired, so their starts are confirmed too.
    const isLate = nowMs - pull.beganMs > lease_s * 500;
    const delivery = { topic, receivedMs: nowMs, isPrefetched: !!page.prefetched, isLate };
    const leases = page.messages.map((wire) => this.#accept(wire, delivery)).filter((lease) => !!lease);
    if (leases.length) this.heartbeats.watch();
    return { leases, receivedCount, holdMs, hasStaleAck: !!page.results?.includes("stale") };
  }

  /** Ends a long poll early. */
  stopPoll(pull: Pull<Lease>): void {
    this.#pollStops.get(pull)?.();
  }

  async #requestPage(pull: Pull<Lease>, waitS: number): Promise<Page> {
    if (pull.isStopping) return { messages: [] };
    // A message uses an attempt only once it may have started. A resent pull gets the leases of the first.
    const headers = { ...this.#headers, Prefetch: "true", "Pull-Id": this.#pullIdPrefix + ++this.#pullsCount };
    const fields = { max: pull.count, wait_s: waitS, lease_s: this.config.lease_s };
    const request = this.#post<Page>("pull", fields, pull.acks, headers);
    if (!waitS) return request;
    let repeats: Promise<Page[]> | undefined;
    this.#pollStops.set(pull, () => (repeats = this.#repeatPull(request, headers)));
    let page = await request.finally(() => this.#pollStops.delete(pull));
    // A repeat is an ordinary pull if nothing was leased, so it can have other messages.
    for (const repeated of repeats ? await repeats : []) {
      const known = new Set(page.messages.map((wire) => wire.ack_id));
      const added = repeated.messages.filter((wire) => !known.has(wire.ack_id));
      if (added.length) page = { ...repeated, messages: [...page.messages, ...added], results: page.results };
    }
    return page;
  }

  /**
   * Ends a long poll by repeating it without a wait. Aborting it could strand the messages in its
   * response. A repeat can overtake the poll, so this continues until the poll has ended.
   */
  async #repeatPull(poll: Promise<unknown>, headers: RequestHeaders): Promise<Page[]> {
    const ended = new Condition();
    let hasEnded = false;
    const end = () => {
      hasEnded = true;
      ended.notify();
    };
    poll.then(end, end);
    const body = { max: 1, wait_s: 0, lease_s: this.config.lease_s };
    const options = { body, headers, timeoutMs: STOP_TIMEOUT_MS };
    const pages: Page[] = [];
    for (const pauseMs of STOP_PAUSES_MS) {
      if (hasEnded) break;
      // The poll reports an outage.
      const page = await this.#context.caller.call<Page>("POST", `${this.#path}:pull`, options).catch(() => {});
      if (page) pages.push(page);
      await ended.waitFor(() => hasEnded, pauseMs);
    }
    return pages;
  }

  /** Confirms the starts that these messages need, and drops those whose leases have ended. */
  async confirmStarts(leases: Lease[]): Promise<void> {
    const { lease_s } = this.config;
    for (const unsent = leases.filter((lease) => lease.needsConfirmation); unsent.length; ) {
      const pending = unsent.splice(0, REQUEST_MESSAGES_MAX);
      const ackIds = pending.map((lease) => lease.ackId);
      const { response } = await this.#send<Results>("extend", { lease_s, started: true }, pending);
      pending.forEach((lease, index) => {
        if (lease.isReleased) return;
        // A redelivery during the request replaces the lease, which needs its own confirmation.
        if (lease.ackId !== ackIds[index]) {
          if (lease.needsConfirmation) unsent.push(lease);
        } else if (response.results?.[index] === "ok") {
          lease.isPrefetched = false;
          lease.untilMs = performance.now() + lease_s * 1000;
        } else {
          lease.isReleased = true;
          this.#leases.delete(lease.wire.id);
        }
      });
    }
  }

  /** Compares the attempt with `max_attempts`, which is reloaded because it can be edited. */
  async isLastAttempt({ attempt }: { attempt: number }): Promise<boolean> {
    if (performance.now() - this.#configLoadedMs > CONFIG_REFRESH_MS) this.#configReload = this.#reloadConfig();
    await this.#configReload;
    return attempt >= (this.#maxAttempts || Infinity);
  }

  /** Settles a message whose handler has ended. */
  finish(lease: Lease, settlement: Settlement): void {
    const { id, attempt } = lease.wire;
    this.#leases.delete(id);
    const { isPrefetched: isRefundable, output } = lease;
    if (settlement.verb !== "nack") this.#unconfirmed.set(id, { attempt, settlement, isRefundable, output });
    if (this.#unconfirmed.size > UNCONFIRMED_MAX) {
      this.#unconfirmed.delete(this.#unconfirmed.keys().next().value!);
    }
    if (settlement !== ACK) return void this.#settle(settlement, [lease]);
    // A stale ack must be repeated at once, but a long poll reports it only when it ends.
    const isExpiring = lease.untilMs - performance.now() < this.state.waitMs;
    // If the next handler crashed the worker first, a message with a confirmed start could become a dead letter.
    if (lease.requiresStartConfirmation || isExpiring || this.state.isClosed) this.#ackBeforeNextStart(lease);
    else if (output && (output.size > PULL_OUTPUT_BYTES_MAX || this.state.acks.length >= PULL_OUTPUTS_MAX)) this.ack([lease]);
    else this.state.acks.push(lease);
  }

  /** Stops tracking a lease that the node has taken back from `ackId`, because its job is suspended. */
  forget(lease: Lease, ackId: string): void {
    if (this.#leases.get(lease.wire.id) !== lease) return;
    // A signal has woken the job already, and that delivery has renewed this lease.
    if (lease.ackId !== ackId) return void this.release([lease]);
    lease.isReleased = true;
    this.#leases.delete(lease.wire.id);
  }

  #ackBeforeNextStart(lease: Lease): void {
    if (this.#urgent.push(lease) > 1) return;
    // Handlers that finish together share the request.
    const request: Promise<unknown> = Promise.resolve()
      .then(() => Promise.all(this.#settle(ACK, this.#urgent.splice(0))))
      .then(() => this.acksBeforeStart.delete(request));
    this.acksBeforeStart.add(request);
    this.#context.track(request);
  }

  /** Acknowledges messages in a request of their own. */
  ack(leases: Lease[]): void {
    this.#settle(ACK, leases);
  }

  /** Sends the pending acks, extends the other leases, and reports which of them have started. */
  async extendLeases(): Promise<void> {
    this.ack(this.state.acks.splice(0));
    this.#extensionsCount++;
    await this.#extendAll([...this.#leases.values()]);
    this.#extensionsCount--;
  }

  /** Never rejects. */
  async #extendAll(leases: Lease[]): Promise<void> {
    // The next round retries a failure, and the pull reports an outage.
    await Promise.allSettled([
      this.#extend(leases.filter((lease) => lease.hasUnstoredStart), true),
      this.#extend(leases.filter((lease) => !lease.hasUnstoredStart), undefined),
    ]);
  }

  /** @param started Whether to report that these prefetched leases have started. */
  async #extend(leases: Lease[], started: true | undefined): Promise<void> {
    const { lease_s } = this.config;
    const options = { headers: this.#headers, timeoutMs: Math.max(lease_s * 500, 1000) };
    // Returns the leases that have expired.
    const send = async (batch: Lease[], late?: true) => {
      const body = { ack_ids: batch.map((lease) => lease.ackId), lease_s, started, late };
      const untilMs = performance.now() + lease_s * 1000;
      const { results } = await this.#context.caller.call<Results>("POST", `${this.#path}:extend`, { ...options, body });
      batch.forEach((lease, index) => {
        if (results?.[index] !== "ok" || lease.ackId !== body.ack_ids[index]) return;
        lease.untilMs = untilMs;
        if (started) lease.isPrefetched = false;
      });
      return batch.filter((lease, index) => results?.[index] === "stale" && lease.ackId === body.ack_ids[index]);
    };
    while (leases.length) {
      const stale = await send(leases.splice(0, REQUEST_MESSAGES_MAX));
      // A failure must not keep the other leases from being extended.
      const lost = stale.length ? await send(stale, true).catch(() => []) : [];
      for (const lease of lost) lease.markLost();
    }
  }

  /** Tells the running handlers that the worker is shutting down. */
  announceShutdown(): void {
    for (const lease of this.#leases.values()) lease.stopReason ??= "shutdown";
  }

  /** Aborts the signals of the handlers that are still running. Their results no longer apply. */
  interrupt(): void {
    for (const lease of this.#leases.values()) {
      lease.isReleased = true;
      clearTimeout(lease.timeout);
      lease.stop(lease.stopReason ?? "shutdown");
    }
  }

  /**
   * Releases the messages of the interrupted handlers. Unless the process `isExiting`, one whose handler
   * still runs returns when that ends, or else after `lease_s`.
   */
  close(isExiting: boolean): void {
    clearInterval(this.#extender);
    this.#closed.abort();
    const { lease_s } = this.config;
    const isDelayed = (lease: Lease) => lease.isStarted && !lease.hasEnded && !isExiting;
    for (const lease of this.#leases.values()) {
      // A nack would settle a cancelled job at once, and unblock its key while its handler runs.
      if (lease.stopReason === "cancelled" && isDelayed(lease)) this.#leases.delete(lease.wire.id);
    }
    const unfinished = [...this.#leases.values()];
    void this.release(unfinished.filter((lease) => !isDelayed(lease)));
    const delayed = this.release(unfinished.filter(isDelayed), { verb: "nack", fields: { untried: true, delay_s: lease_s } });
    const untilMs = performance.now() + lease_s * 1000;
    for (const lease of unfinished.filter(isDelayed)) {
      warnOnce(`the handler of message ${lease.wire.id} ignores job.signal; the message is released when it ends, or in ${lease_s} s`);
      lease.endDelay = () => delayed.then(() => this.#promote(lease, untilMs));
    }
  }

  /** Ends a message's delay, unless `untilMs` has passed. A later delay would be that of another attempt. */
  async #promote({ wire }: Lease, untilMs: number): Promise<void> {
    if (performance.now() >= untilMs) return;
    const options = { body: { subscription: this.#name }, timeoutMs: STOP_TIMEOUT_MS };
    // After a failure, the delay ends by itself.
    await this.#context.caller.call("POST", `/v1/messages/${segment(wire.id, "message id")}:promote`, options).catch(() => {});
  }

  /** Reloads the settings, because an edit can forbid prefetching. */
  async #reloadConfig(): Promise<void> {
    this.#configLoadedMs = performance.now();
    const options = { signal: this.#closed.signal, timeoutMs: CONFIG_REFRESH_MS };
    try {
      const { config } = await this.#context.caller.call<{ config: SubscriptionConfig }>("GET", this.#path, options);
      this.state.window.applyConfig(config);
      this.#maxAttempts = config.max_attempts;
    } catch {
      // Pulls report an outage or a deleted subscription.
    }
  }

  /** Tracks a delivery, and returns its lease if its handler has yet to be scheduled. */
  #accept(wire: WireJob, { topic, receivedMs, isPrefetched, isLate }: Delivery): Lease | undefined {
    // A message that is still held has come back because its lease expired.
    const held = this.#leases.get(wire.id);
    const lease = held ?? new Lease(wire, topic);
    lease.ackId = wire.ack_id;
    lease.checkedMs = receivedMs;
    lease.untilMs = receivedMs + this.config.lease_s * 1000;
    lease.isPrefetched = isPrefetched;
    lease.requiresStartConfirmation = isPrefetched && (isLate || !!wire.confirm_start);
    if (held) return undefined;
    const earlier = this.#unconfirmed.get(wire.id);
    // The handler has already run, but its result came too late.
    if (earlier && isRedelivery(wire, earlier)) {
      lease.output = earlier.output;
      return void this.finish(lease, earlier.settlement);
    }
    if (earlier) this.#unconfirmed.delete(wire.id);
    this.#leases.set(wire.id, lease);
    return lease;
  }

  /** Returns messages without using an attempt. Never rejects. */
  release(leases: Lease[], settlement = RELEASE): Promise<unknown> {
    for (const lease of leases) {
      lease.isReleased = true;
      this.#leases.delete(lease.wire.id);
    }
    return Promise.all(this.#settle(settlement, leases));
  }

  #settle({ verb, fields }: Settlement, leases: Lease[]): Promise<unknown>[] {
    const requests = [];
    while (leases.length) {
      const batch = leases.splice(0, countFitting(leases));
      const request = this.#post(verb, fields, batch).catch((error: unknown) => this.#context.report(error));
      this.#context.track(request);
      requests.push(request);
    }
    return requests;
  }

  /** Sends a pull or a settlement. Expired leases are settled again in the background. */
  async #post<T extends Results>(verb: string, fields: object | undefined, leases: Lease[], headers?: RequestHeaders): Promise<T> {
    const { response, stale, isRepeat } = await this.#send<T>(verb, fields, leases, headers);
    const settlement = verb === "pull" ? ACK : ({ verb, fields } as Settlement);
    if (stale.length) this.#context.track(this.#settleLate(settlement, stale, isRepeat));
    return response;
  }

  /** Settles expired leases whose messages have not been delivered again, and reports the others. */
  async #settleLate({ verb, fields }: Settlement, stale: Lease[], isRepeat: boolean): Promise<void> {
    try {
      // The first request omits `late`, which bypasses the fast path.
      ({ stale } = await this.#send(verb, { ...fields, late: true }, stale));
    } catch (error) {
      return this.#context.report(error);
    }
    // A message that has come back to this worker has been settled with its new lease.
    const lost = stale.find(({ wire }) => verb === "nack" || this.#unconfirmed.get(wire.id)?.attempt === wire.attempt);
    // After a lost response, a stale ack id may have been settled by the first attempt.
    if (lost && !isRepeat) {
      this.#context.report(new Error(`a lease expired, so message ${lost.wire.id} may be processed again`));
    }
  }

  async #send<T extends Results>(verb: string, fields: object | undefined, leases: Lease[], headers = this.#headers) {
    const hasOutputs = verb !== "extend" && !(fields && "untried" in fields) && leases.some((lease) => lease.output);
    const body: { wait_s?: number; ack_ids?: string[]; outputs?: unknown[] } = {
      ...fields,
      ack_ids: leases.length ? leases.map((lease) => lease.ackId) : undefined,
      outputs: hasOutputs ? leases.map((lease) => lease.output?.value ?? null) : undefined,
    };
    const waitMs = (body.wait_s ?? 0) * 1000;
    // A poll carries no expiring ack, but a node forwards it again if the subscription fails over.
    let isRepeat = waitMs > 0;
    const post = () =>
      this.#context.caller.call<T>("POST", `${this.#path}:${verb}`, {
        body,
        headers,
        waitMs,
        retryBody: waitMs ? { ...body, wait_s: 0 } : undefined,
        timeoutMs: this.#context.outageTimeoutMs + Math.max(waitMs, REQUEST_MS_MIN),
        onRetry: (error, failures) => {
          isRepeat = true;
          this.#context.onRetry(error, failures);
        },
      });
    let response: T;
    try {
      response = await post();
    } catch (error) {
      if (!(verb === "nack" && hasOutputs && error instanceof SprawlError && [400, 413].includes(error.status))) throw error;
      // Version 0.7.0 accepts no outputs in a nack, and the retry must not wait for the lease.
      body.outputs = undefined;
      response = await post();
    }
    const stale: Lease[] = [];
    leases.forEach((lease, index) => {
      if (response.results?.[index] === "ok") this.#unconfirmed.delete(lease.wire.id);
      else stale.push(lease);
    });
    return { response, stale, isRepeat };
  }
}

/** Returns how many of the first leases one request can settle. */
function countFitting(leases: Lease[]): number {
  let [count, size] = [0, 0];
  while (count < Math.min(leases.length, REQUEST_MESSAGES_MAX) && size < REQUEST_OUTPUT_BYTES_MAX) {
    size += leases[count++]?.output?.size ?? 0;
  }
  return count;
}

/** Returns whether a delivery results from the expiry of an earlier attempt, not from a seek. */
function isRedelivery({ attempt, confirm_start }: WireJob, earlier: Finished): boolean {
  // A seek restarts the attempts. A refund repeats the number, and asks for a confirmed start.
  return attempt > earlier.attempt || (earlier.isRefundable && !!confirm_start && attempt === earlier.attempt);
}
