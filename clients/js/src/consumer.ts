/** A worker's requests to one subscription: pulls, lease extensions and settlements. */
import type { CallOptions, Caller } from "./caller.js";
import { decryptAll } from "./encrypted-messages.js";
import { describeError, SprawlError } from "./errors.js";
import { ACK, Lease } from "./job.js";
import type { Settlement, WireJob } from "./job.js";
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
}

const RELEASE: Settlement = { verb: "nack", fields: { untried: true } };
// Aborting a pull could strand the messages in its response, so a stopping worker waits for it.
const PULL_WAIT_S = 1;
const REQUEST_MESSAGES_MAX = 10_000;
const UNCONFIRMED_MAX = 2 * REQUEST_MESSAGES_MAX;
const BUFFER_MS_MIN = 1_000;
const CONFIG_REFRESH_MS = 10_000;

export class Consumer {
  /** Leased messages whose handlers have not started. */
  readonly buffer: Lease[] = [];
  readonly window: PrefetchWindow;
  /** The fraction of the worker's capacity that it can expect: less than 1 while it takes turns. */
  share = 1;
  /** The background pull that refills the buffer. */
  refill?: Promise<void>;
  /** Whether the last pull prefetched, and returned all that it asked for. */
  canRefill = false;
  isLongPolling = false;
  readonly #context: ConsumerContext;
  readonly #path: string;
  readonly #headers: Record<string, string>;
  /** The buffered and running messages, by id. */
  readonly #leases = new Map<string, Lease>();
  /** The acks and terms that no node has confirmed, by message id. */
  readonly #unconfirmed = new Map<string, { attempt: number; settlement: Settlement }>();
  /** Messages to acknowledge with the next pull. */
  readonly #finished: Lease[] = [];
  readonly #extender: ReturnType<typeof setInterval>;
  readonly #closed = new AbortController();
  #configLoadedMs = performance.now();
  #extensionsCount = 0;
  #hasPrefetched = false;
  #isStopping = false;

  constructor(
    context: ConsumerContext,
    name: string,
    readonly config: SubscriptionConfig,
  ) {
    this.#context = context;
    this.window = new PrefetchWindow(config, context.concurrency, context.maxPrefetch);
    this.#path = subscriptionPath(name);
    this.#headers = { "Worker-Name": context.workerName };
    const extend = () => this.#extensionsCount || void this.extendLeases();
    this.#extender = setInterval(extend, (config.lease_s * 1000) / 4);
  }

  get hasPendingAcks(): boolean {
    return this.#finished.length > 0;
  }

  /** The number of messages to lease beyond the free capacity. */
  get prefetchCount(): number {
    return Math.ceil(this.window.size * this.share);
  }

  /** Whether a pull or the release of the buffer will soon send the pending acks. */
  get isPrefetching(): boolean {
    return !!this.refill || (this.#hasPrefetched && this.buffer.length > 0);
  }

  /** Acknowledges the finished messages, and leases up to `count` into the buffer. */
  async pull(count: number, { waitS = 0, isPrefetch = false } = {}): Promise<void> {
    if (this.#isStopping) return;
    const { lease_s, max_rate, topics } = this.config;
    const body = { max: Math.min(count, REQUEST_MESSAGES_MAX), wait_s: waitS, lease_s };
    const beganMs = performance.now();
    if (isPrefetch && beganMs - this.#configLoadedMs > CONFIG_REFRESH_MS) void this.#reloadConfig();
    const page = await this.#post<Page>("pull", body, this.#finished.splice(0, REQUEST_MESSAGES_MAX));
    const topic = page.topic ?? topics[0] ?? "";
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
    // A released message has used up its share of `max_rate`, so it is kept until the next is due.
    const holdMs = isPrefetch ? this.window.holdMs(pullMs) : Math.max(BUFFER_MS_MIN, max_rate ? 1000 / max_rate : 0);
    for (const wire of page.messages) this.#accept(wire, topic, holdMs);
    this.#hasPrefetched = isPrefetch;
    this.canRefill = isPrefetch && page.messages.length === body.max;
    const mayPrefetch = this.window.checkAttempts(page.messages);
    if (this.#isStopping || (isPrefetch && !mayPrefetch)) this.releaseBuffer();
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
    return this.buffer.shift();
  }

  /** Settles a message whose handler has ended. */
  finish(lease: Lease, settlement: Settlement): void {
    const { id, attempt } = lease.wire;
    this.#leases.delete(id);
    if (settlement.verb !== "nack") this.#unconfirmed.set(id, { attempt, settlement });
    if (this.#unconfirmed.size > UNCONFIRMED_MAX) {
      this.#unconfirmed.delete(this.#unconfirmed.keys().next().value!);
    }
    if (settlement !== ACK) this.#settle(settlement, [lease]);
    else if (this.#finished.push(lease) === 1 && (this.isLongPolling || this.#isStopping)) {
      // Handlers that finish together share the request.
      this.#context.track(Promise.resolve().then(() => this.flushAcks()));
    }
  }

  flushAcks(): void {
    this.#settle(ACK, this.#finished.splice(0));
  }

  /** Sends the pending acks, and extends the other leases. */
  async extendLeases(): Promise<void> {
    const { caller } = this.#context;
    const { lease_s } = this.config;
    const options = { headers: this.#headers, timeoutMs: Math.max(lease_s * 500, 1000) };
    const extend = (body: object) => caller.call<Results>("POST", `${this.#path}:extend`, { ...options, body });
    const ackIds = Array.from(this.#leases.values(), (lease) => lease.ackId);
    this.flushAcks();
    this.#extensionsCount++;
    try {
      while (ackIds.length) {
        const body = { ack_ids: ackIds.splice(0, REQUEST_MESSAGES_MAX), lease_s };
        const { results } = await extend(body);
        const stale = body.ack_ids.filter((_, index) => results?.[index] === "stale");
        // An older node rejects `late`, which must not keep the other leases from being extended.
        if (stale.length) await extend({ ack_ids: stale, lease_s, late: true }).catch(() => {});
      }
    } catch {
      // The next round retries, and the pull reports an outage.
    }
    this.#extensionsCount--;
  }

  releaseBuffer(): void {
    this.flushAcks();
    this.window.reset();
    this.#release(this.buffer.splice(0));
  }

  /** Stops pulling. Running handlers keep their leases. */
  stop(): void {
    this.#isStopping = true;
    this.releaseBuffer();
  }

  /** Releases the messages of the handlers that are still running. */
  close(): void {
    clearInterval(this.#extender);
    this.#closed.abort();
    const unfinished = [...this.#leases.values()];
    this.#release(unfinished.filter((lease) => !lease.overdueSettlement));
    for (const lease of unfinished) {
      // A timeout uses an attempt, or a job that always hangs would never become a dead letter.
      if (lease.overdueSettlement) this.finish(lease, lease.overdueSettlement);
      lease.isReleased = true;
      lease.controller.abort(new Error("the worker has stopped"));
    }
  }

  /** Reloads the settings, because an edit can forbid prefetching. */
  async #reloadConfig(): Promise<void> {
    this.#configLoadedMs = performance.now();
    const options = { signal: this.#closed.signal, timeoutMs: CONFIG_REFRESH_MS };
    try {
      const { config } = await this.#context.caller.call<{ config: SubscriptionConfig }>("GET", this.#path, options);
      this.window.applyConfig(config);
    } catch {
      // Pulls report an outage or a deleted subscription.
    }
  }

  #accept(wire: WireJob, topic: string, holdMs: number): void {
    const held = this.#leases.get(wire.id);
    if (held) {
      held.ackId = wire.ack_id; // The lease expired, but the handler is still running.
      return;
    }
    const lease = new Lease(wire, topic);
    const earlier = this.#unconfirmed.get(wire.id);
    // The handler has already run, but its result came too late. A seek restarts the attempts.
    if (earlier && wire.attempt > earlier.attempt) return this.finish(lease, earlier.settlement);
    if (earlier) this.#unconfirmed.delete(wire.id);
    this.#leases.set(wire.id, lease);
    lease.startByMs = lease.sinceMs + holdMs;
    this.buffer.push(lease);
  }

  #release(leases: Lease[]): void {
    for (const lease of leases) {
      lease.isReleased = true;
      this.#leases.delete(lease.wire.id);
    }
    this.#settle(RELEASE, leases);
  }

  #settle({ verb, fields }: Settlement, leases: Lease[]): void {
    while (leases.length) {
      const batch = leases.splice(0, REQUEST_MESSAGES_MAX);
      const onError = (error: unknown) => {
        this.#context.report(error);
        if (!(fields?.delay_s && isUnsupported(error))) return;
        // Nodes up to 0.3.0 reject a delay above 12 hours. The attempt fails with that error.
        this.#settle({ verb, fields: { reason: describeError(error).message } }, batch);
      };
      this.#context.track(this.#post(verb, fields, batch).catch(onError));
    }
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
      // The first request omits `late`, which older nodes reject and which bypasses the fast path.
      ({ stale } = await this.#send(verb, { ...fields, late: true }, stale));
    } catch (error) {
      if (!isUnsupported(error)) return this.#context.report(error);
    }
    // A message that has come back to this worker has been settled with its new lease.
    const lost = stale.find(({ wire }) => verb === "nack" || this.#unconfirmed.get(wire.id)?.attempt === wire.attempt);
    // After a lost response, a stale ack id may have been settled by the first attempt.
    if (lost && !isRepeat) {
      this.#context.report(new Error(`a lease expired, so message ${lost.wire.id} may be processed again`));
    }
  }

  async #send<T extends Results>(verb: string, fields: object | undefined, leases: Lease[]) {
    let isRepeat = false;
    const response = await this.#context.caller.call<T>("POST", `${this.#path}:${verb}`, {
      body: { ...fields, ack_ids: leases.length ? leases.map((lease) => lease.ackId) : undefined },
      headers: this.#headers,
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

/** Returns whether an older node or a partly upgraded cluster may have caused an error. */
function isUnsupported(error: unknown): boolean {
  return error instanceof SprawlError && [400, 501].includes(error.status);
}
