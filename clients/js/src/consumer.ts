/** A worker's requests to one subscription: pulls, lease extensions and settlements. */
import type { CallOptions, Caller } from "./caller.js";
import { decryptAll } from "./encrypted-messages.js";
import { ACK, Lease } from "./job.js";
import type { Settlement, WireJob } from "./job.js";
import { randomHex } from "./message.js";
import { PrefetchWindow } from "./prefetch.js";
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
  holdMs: number;
  isPrefetched: boolean;
  isLate: boolean;
}

/** An attempt whose handler has run. */
interface Finished {
  attempt: number;
  settlement: Settlement;
  isRefundable: boolean;
}

const RELEASE: Settlement = { verb: "nack", fields: { untried: true } };
// Aborting a pull could strand the messages in its response, so a stopping worker waits for it.
const PULL_WAIT_S = 1;
const REQUEST_MESSAGES_MAX = 10_000;
const UNCONFIRMED_MAX = 2 * REQUEST_MESSAGES_MAX;
const BUFFER_MS_MIN = 1_000;
const CONFIG_REFRESH_MS = 10_000;
const RELEASE_WAIT_MS = 2_000;

export class Consumer {
  /** Leased messages whose handlers have not started. */
  readonly buffer: Lease[] = [];
  readonly window: PrefetchWindow;
  /** The background pull that refills the buffer. */
  refill?: Promise<void>;
  /** Whether the last pull prefetched, and returned all that it asked for. */
  canRefill = false;
  isLongPolling = false;
  /** The pending acks of messages with confirmed starts, which may have no attempt left. */
  readonly acksBeforeStart = new Set<Promise<unknown>>();
  readonly #context: ConsumerContext;
  readonly #path: string;
  readonly #headers: Record<string, string>;
  /** The buffered and running messages, by id. */
  readonly #leases = new Map<string, Lease>();
  /** The acks and terms that no node has confirmed, by message id. */
  readonly #unconfirmed = new Map<string, Finished>();
  /** Messages to acknowledge with the next pull. */
  readonly #finished: Lease[] = [];
  /** Messages to acknowledge at the end of this microtask. */
  readonly #urgent: Lease[] = [];
  readonly #pullIdPrefix = randomHex(12);
  readonly #extender: ReturnType<typeof setInterval>;
  readonly #closed = new AbortController();
  #configLoadedMs = performance.now();
  #configReload?: Promise<void>;
  #maxAttempts?: number;
  /** The buffer's last release, until `waitForRelease` has waited for it. */
  #lastRelease?: Promise<unknown>;
  #extensionsCount = 0;
  #hasPrefetched = false;
  #pullsCount = 0;
  #isStopping = false;

  constructor(
    context: ConsumerContext,
    name: string,
    readonly config: SubscriptionConfig,
  ) {
    this.#context = context;
    this.window = new PrefetchWindow(config, context.concurrency, context.maxPrefetch);
    this.#maxAttempts = config.max_attempts;
    this.#path = subscriptionPath(name);
    this.#headers = { "Worker-Name": context.workerName };
    const extend = () => this.#extensionsCount || void this.extendLeases();
    this.#extender = setInterval(extend, (config.lease_s * 1000) / 4);
  }

  get hasPendingAcks(): boolean {
    return this.#finished.length > 0;
  }

  /** Whether a pull or the release of the buffer will soon send the pending acks. */
  get isPrefetching(): boolean {
    return !!this.refill || (this.#hasPrefetched && this.buffer.length > 0);
  }

  /** Acknowledges the finished messages, and leases up to `count` into the buffer. */
  async pull(count: number, { waitS = 0, isPrefetch = false } = {}): Promise<void> {
    if (this.#isStopping) return;
    const { lease_s, max_rate, max_rate_per_key } = this.config;
    const body = { max: Math.min(count, REQUEST_MESSAGES_MAX), wait_s: waitS, lease_s };
    const beganMs = performance.now();
    if (isPrefetch && beganMs - this.#configLoadedMs > CONFIG_REFRESH_MS) this.#configReload = this.#reloadConfig();
    const page = await this.#post<Page>("pull", body, this.#finished.splice(0, REQUEST_MESSAGES_MAX));
    const topic = page.topic ?? "";
    const { encryption } = this.#context.caller;
    if (encryption) {
      page.messages = await decryptAll(encryption, page.messages, (wire, error) => {
        this.#context.report(error);
        this.#settle({ verb: "nack", fields: { reason: error.message } }, [new Lease(wire, topic)]);
      });
    }
    const pullMs = performance.now() - beganMs;
    if (!waitS) this.window.recordPull(pullMs, body.max, page.messages.length);
    // A seek may have revoked the leases of the buffered messages too.
    if (page.results?.includes("stale")) this.releaseBuffer();
    // A released message has used up its share of a rate limit, so it is kept until the next is due.
    const hasKey = page.messages.some((wire) => wire.key || wire.key_base64);
    const intervalsMs = [max_rate, hasKey && max_rate_per_key].map((rate) => (rate ? 1000 / rate : 0));
    const holdMs = isPrefetch ? this.window.holdMs(pullMs) : Math.max(BUFFER_MS_MIN, ...intervalsMs);
    // The leases in a late response may have expired, so their starts are confirmed too.
    const delivery = { topic, holdMs, isPrefetched: !!page.prefetched, isLate: pullMs > lease_s * 500 };
    for (const wire of page.messages) this.#accept(wire, delivery);
    this.#hasPrefetched = isPrefetch;
    this.canRefill = isPrefetch && page.messages.length === body.max;
    if (this.#isStopping) this.releaseBuffer();
  }

  /** Waits for messages. Acks are sent separately meanwhile. */
  async longPoll(count: number): Promise<void> {
    this.isLongPolling = true;
    try {
      await this.#context.caller.longPoll(PULL_WAIT_S, (waitS) => this.pull(count, { waitS }));
    } finally {
      this.isLongPolling = false;
    }
  }

  /** Removes the next message that may start from the buffer. */
  take(): Lease | undefined {
    // No timer fires while handlers block the event loop.
    if (this.#hasPrefetched && this.buffer[0] && this.buffer[0].startByMs <= performance.now()) this.releaseBuffer();
    return this.buffer[0]?.needsConfirmation ? undefined : this.buffer.shift();
  }

  /** Returns whether any of the next `count` messages needs a confirmed start. */
  needsConfirmation(count: number): boolean {
    return this.buffer.slice(0, count).some((lease) => lease.needsConfirmation);
  }

  /** Confirms the starts that the next `count` messages need, and drops those whose leases have ended. */
  async confirmStarts(count: number): Promise<void> {
    const leases = this.buffer.slice(0, Math.min(count, REQUEST_MESSAGES_MAX));
    const pending = leases.filter((lease) => lease.needsConfirmation);
    if (!pending.length) return;
    const { lease_s } = this.config;
    const ackIds = pending.map((lease) => lease.ackId);
    const beganMs = performance.now();
    const { response } = await this.#send<Results>("extend", { lease_s, started: true }, pending);
    const lost = new Set<Lease>();
    pending.forEach((lease, index) => {
      // A redelivery during the request replaces the lease, which needs its own confirmation.
      if (lease.isReleased || lease.ackId !== ackIds[index]) return;
      if (response.results?.[index] === "ok") lease.isPrefetched = false;
      else lost.add(lease);
    });
    // The request does not count as waiting, or a slow node would never let a job start.
    const startByMs = performance.now() + this.window.holdMs(performance.now() - beganMs);
    for (const lease of leases) lease.startByMs = Math.max(lease.startByMs, startByMs);
    if (!lost.size) return;
    for (const lease of lost) this.#leases.delete(lease.wire.id);
    this.buffer.push(...this.buffer.splice(0).filter((lease) => !lost.has(lease)));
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
    if (settlement.verb !== "nack") this.#unconfirmed.set(id, { attempt, settlement, isRefundable: lease.isPrefetched });
    if (this.#unconfirmed.size > UNCONFIRMED_MAX) {
      this.#unconfirmed.delete(this.#unconfirmed.keys().next().value!);
    }
    if (settlement !== ACK) this.#settle(settlement, [lease]);
    else if (lease.requiresStartConfirmation) this.#ackBeforeNextStart(lease);
    else if (this.#finished.push(lease) === 1 && (this.isLongPolling || this.#isStopping)) {
      // Handlers that finish together share the request.
      this.#context.track(Promise.resolve().then(() => this.flushAcks()));
    }
  }

  /** If the next handler crashed the worker before this ack, the message could become a dead letter. */
  #ackBeforeNextStart(lease: Lease): void {
    if (this.#urgent.push(lease) > 1) return;
    // Handlers that finish together share the request.
    const request: Promise<unknown> = Promise.resolve()
      .then(() => Promise.all(this.#settle(ACK, this.#urgent.splice(0))))
      .then(() => this.acksBeforeStart.delete(request));
    this.acksBeforeStart.add(request);
    this.#context.track(request);
  }

  flushAcks(): void {
    this.#settle(ACK, this.#finished.splice(0));
  }

  /** Sends the pending acks, extends the other leases, and reports which of them have started. */
  async extendLeases(): Promise<void> {
    const leases = [...this.#leases.values()];
    const isNewStart = (lease: Lease) => lease.isStarted && lease.isPrefetched;
    this.flushAcks();
    this.#extensionsCount++;
    // The next round retries a failure, and the pull reports an outage.
    await Promise.allSettled([
      this.#extend(leases.filter(isNewStart), true),
      this.#extend(leases.filter((lease) => !isNewStart(lease)), undefined),
    ]);
    this.#extensionsCount--;
  }

  /** @param started Whether to report that these prefetched leases have started. */
  async #extend(leases: Lease[], started: true | undefined): Promise<void> {
    const { lease_s } = this.config;
    const options = { headers: this.#headers, timeoutMs: Math.max(lease_s * 500, 1000) };
    // Returns the leases that have expired.
    const send = async (batch: Lease[], late?: true) => {
      const body = { ack_ids: batch.map((lease) => lease.ackId), lease_s, started, late };
      const { results } = await this.#context.caller.call<Results>("POST", `${this.#path}:extend`, { ...options, body });
      batch.forEach((lease, index) => {
        if (started && results?.[index] === "ok" && lease.ackId === body.ack_ids[index]) lease.isPrefetched = false;
      });
      return batch.filter((_, index) => results?.[index] === "stale");
    };
    while (leases.length) {
      const stale = await send(leases.splice(0, REQUEST_MESSAGES_MAX));
      // A failure must not keep the other leases from being extended.
      if (stale.length) await send(stale, true).catch(() => {});
    }
  }

  releaseBuffer(): void {
    this.flushAcks();
    this.window.reset();
    if (this.buffer.length) this.#lastRelease = Promise.all(this.#release(this.buffer.splice(0)));
  }

  /** Waits briefly for a release of the buffer since the previous call. Returns false if there was none. */
  async waitForRelease(): Promise<boolean> {
    const request = this.#lastRelease;
    if (!request) return false;
    this.#lastRelease = undefined;
    await new Promise((resolve) => {
      const timer = setTimeout(resolve, RELEASE_WAIT_MS);
      void request.then(() => resolve(clearTimeout(timer)));
    });
    return true;
  }

  /** Stops pulling. Running handlers keep their leases. */
  stop(): void {
    this.#isStopping = true;
    this.releaseBuffer();
  }

  /** Aborts the signals of the handlers that are still running. Their results no longer apply. */
  interrupt(): void {
    for (const lease of this.#leases.values()) {
      lease.isReleased = true;
      lease.controller.abort(new Error("the worker has stopped"));
    }
  }

  /** Releases the messages of the interrupted handlers. One whose handler still runs returns after `lease_s`. */
  close(): void {
    clearInterval(this.#extender);
    this.#closed.abort();
    const { lease_s, retry = [] } = this.config;
    for (const lease of [...this.#leases.values()]) {
      // A timeout uses an attempt, or a job that always hangs would never become a dead letter.
      if (!lease.overdueSettlement) continue;
      const { verb, fields } = lease.overdueSettlement;
      const delay_s = Math.max(lease_s, fields?.delay_s ?? retry.slice(0, lease.wire.attempt).pop() ?? 0);
      this.finish(lease, { verb, fields: verb === "nack" ? { ...fields, delay_s } : fields });
    }
    const unfinished = [...this.#leases.values()];
    const isRunning = (lease: Lease) => lease.isStarted && !lease.hasEnded;
    this.#release(unfinished.filter(isRunning), { verb: "nack", fields: { untried: true, delay_s: lease_s } });
    this.#release(unfinished.filter((lease) => !isRunning(lease)));
  }

  /** Reloads the settings, because an edit can forbid prefetching. */
  async #reloadConfig(): Promise<void> {
    this.#configLoadedMs = performance.now();
    const options = { signal: this.#closed.signal, timeoutMs: CONFIG_REFRESH_MS };
    try {
      const { config } = await this.#context.caller.call<{ config: SubscriptionConfig }>("GET", this.#path, options);
      this.window.applyConfig(config);
      this.#maxAttempts = config.max_attempts;
    } catch {
      // Pulls report an outage or a deleted subscription.
    }
  }

  #accept(wire: WireJob, { topic, holdMs, isPrefetched, isLate }: Delivery): void {
    // A message that is still held has come back because its lease expired.
    const held = this.#leases.get(wire.id);
    const lease = held ?? new Lease(wire, topic);
    lease.ackId = wire.ack_id;
    lease.isPrefetched = isPrefetched;
    lease.requiresStartConfirmation = isPrefetched && (isLate || !!wire.confirm_start);
    if (held) return;
    const earlier = this.#unconfirmed.get(wire.id);
    // The handler has already run, but its result came too late.
    if (earlier && isRedelivery(wire, earlier)) return this.finish(lease, earlier.settlement);
    if (earlier) this.#unconfirmed.delete(wire.id);
    this.#leases.set(wire.id, lease);
    lease.startByMs = lease.sinceMs + holdMs;
    this.buffer.push(lease);
  }

  #release(leases: Lease[], settlement = RELEASE): Promise<unknown>[] {
    for (const lease of leases) {
      lease.isReleased = true;
      this.#leases.delete(lease.wire.id);
    }
    return this.#settle(settlement, leases);
  }

  #settle({ verb, fields }: Settlement, leases: Lease[]): Promise<unknown>[] {
    const requests = [];
    while (leases.length) {
      const batch = leases.splice(0, REQUEST_MESSAGES_MAX);
      const request = this.#post(verb, fields, batch).catch((error: unknown) => this.#context.report(error));
      this.#context.track(request);
      requests.push(request);
    }
    return requests;
  }

  /** Sends a pull or a settlement. Expired leases are settled again in the background. */
  async #post<T extends Results>(verb: string, fields: object | undefined, leases: Lease[]): Promise<T> {
    const { response, stale, isRepeat } = await this.#send<T>(verb, fields, leases);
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

  /** Every pull is marked as a prefetch, so a message uses an attempt only once it may have started. */
  #pullHeaders(): Record<string, string> {
    // A resent pull gets the leases of the first attempt, whose response may be lost.
    return { ...this.#headers, Prefetch: "true", "Pull-Id": this.#pullIdPrefix + ++this.#pullsCount };
  }

  async #send<T extends Results>(verb: string, fields: object | undefined, leases: Lease[]) {
    let isRepeat = false;
    const response = await this.#context.caller.call<T>("POST", `${this.#path}:${verb}`, {
      body: { ...fields, ack_ids: leases.length ? leases.map((lease) => lease.ackId) : undefined },
      headers: verb === "pull" ? this.#pullHeaders() : this.#headers,
      waitMs: PULL_WAIT_S * 1000,
      timeoutMs: this.#context.outageTimeoutMs + PULL_WAIT_S * 1000,
      onRetry: (error, failures) => {
        isRepeat = true;
        this.#context.onRetry(error, failures);
      },
    });
    const stale: Lease[] = [];
    leases.forEach((lease, index) => {
      if (response.results?.[index] === "ok") this.#unconfirmed.delete(lease.wire.id);
      else stale.push(lease);
    });
    return { response, stale, isRepeat };
  }
}

/** Returns whether a delivery results from the expiry of an earlier attempt, not from a seek. */
function isRedelivery({ attempt, confirm_start }: WireJob, earlier: Finished): boolean {
  // A seek restarts the attempts. A refund repeats the number, and asks for a confirmed start.
  return attempt > earlier.attempt || (earlier.isRefundable && !!confirm_start && attempt === earlier.attempt);
}
