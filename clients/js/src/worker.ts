/**
 * A worker leases only as many messages as it can start. While there is a backlog, each pull also
 * acknowledges the messages that have finished since the last one.
 */
import { OUTAGE_MS_MAX } from "./caller.js";
import type { CallOptions, Caller } from "./caller.js";
import { decryptAll } from "./encrypted-messages.js";
import { checkRange, describeError, invalid } from "./errors.js";
import type { SprawlError } from "./errors.js";
import { Job, Lease } from "./job.js";
import type { Settlement, WireJob } from "./job.js";
import { replyIdOf, resultReply, sendReply } from "./replies.js";
import type { Reply } from "./replies.js";
import { ensureSubscription, subscriptionPath } from "./subscriptions.js";
import type { SubscriptionSetup } from "./subscriptions.js";

/** Processes one message. Its result is the reply if the message is a request. */
export type Handler = (job: Job) => unknown;

export interface WorkerOptions extends SubscriptionSetup {
  /** Maximum number of messages that are leased and handled at once. The default is 1. */
  concurrency?: number;
  /** Time after which a running handler fails its attempt. */
  timeoutMs?: number;
  /** Time that running handlers get to finish after `stop`. The default is 25,000. */
  drainTimeoutMs?: number;
  /** Receives the errors that do not stop the worker. The default is `console.error`. */
  onError?: (error: unknown, job?: Job) => void;
}

interface Page {
  messages: WireJob[];
  topic?: string;
  results?: string[];
}

const OPTIONS = "topics settings update concurrency timeoutMs drainTimeoutMs onError".split(" ");
const ACK: Settlement = { verb: "ack" };
const RELEASE: Settlement = { verb: "nack", fields: { untried: true } };
// Aborting a pull could strand the messages in its response, so a stopping worker waits for it.
const PULL_WAIT_S = 1;
const PULL_MESSAGES_MAX = 10_000;
// The time that a stopping worker waits for responses. The remaining leases expire.
const SHUTDOWN_MS = 5_000;
// The time after which a lease is no longer extended, so that a stuck handler loses its message.
const HOLD_MS_MAX = 3_600_000;

/** Calls a handler for each message of a subscription. Create one with `Client.worker`. */
export class Worker {
  readonly #caller: Caller;
  readonly #path: string;
  readonly #handler: Handler;
  readonly #options: WorkerOptions;
  readonly #onEnd: () => void;
  readonly #concurrency: number;
  readonly #drainTimeoutMs: number;
  /** The leases of the running handlers, by message id. */
  readonly #running = new Map<string, Lease>();
  readonly #requests = new Set<Promise<void>>();
  readonly #waiters: (() => void)[] = [];
  readonly #startup = new AbortController();
  /** Ack ids to send with the next pull. */
  #finished: string[] = [];
  #leaseS = 0;
  #run?: Promise<void>;
  #isLongPolling = false;
  #isExtending = false;
  #isStopping = false;
  #hasEnded = false;
  #nextOutageReportMs = 0;

  /** @internal */
  constructor(
    caller: Caller,
    readonly name: string,
    handler: Handler,
    options: WorkerOptions,
    onEnd: () => void,
  ) {
    if (typeof handler !== "function") throw new TypeError("handler must be a function");
    const unknown = Object.keys(options).find((option) => !OPTIONS.includes(option));
    if (unknown) throw new TypeError(`unknown worker option "${unknown}"`);
    if (options.topics !== undefined && !Array.isArray(options.topics)) {
      throw new TypeError("topics must be an array of names");
    }
    if (options.timeoutMs !== undefined) checkRange("timeoutMs", options.timeoutMs, 1);
    this.#concurrency = Math.floor(checkRange("concurrency", options.concurrency ?? 1, 1));
    this.#drainTimeoutMs = checkRange("drainTimeoutMs", options.drainTimeoutMs ?? 25_000, 0);
    this.#caller = caller;
    this.#path = subscriptionPath(name);
    this.#handler = handler;
    this.#options = options;
    this.#onEnd = onEnd;
  }

  /**
   * Processes messages until `stop`. It waits up to five minutes for an unreachable cluster.
   *
   * Rejects after that, or if the subscription is missing, deleted or has other settings.
   */
  run(): Promise<void> {
    return (this.#run ??= this.#consume().finally(() => {
      this.#hasEnded = true;
      this.#onEnd();
    }));
  }

  /**
   * Stops pulling, and resolves once the running handlers have finished. After `drainTimeoutMs`,
   * it releases their messages without using an attempt. A handler must not await this.
   */
  async stop(): Promise<void> {
    this.#isStopping = true;
    this.#startup.abort();
    this.#notify();
    await this.#run?.catch(() => undefined);
    this.#onEnd();
  }

  async #consume(): Promise<void> {
    const setup = { signal: this.#startup.signal, onRetry: this.#onRetry };
    const config = await ensureSubscription(this.#caller, this.name, this.#options, setup).catch(
      (error: unknown) => {
        if (!this.#isStopping) throw error;
      },
    );
    if (!config) return;
    if (config.ack !== "explicit") {
      throw invalid(`a worker needs ack "explicit" to retry messages, not "${config.ack}"`);
    }
    this.#leaseS = config.lease_s;
    const extender = setInterval(() => void this.#extendLeases(), (config.lease_s * 1000) / 4);
    let failure: { error: unknown } | undefined;
    this.#track(
      this.#pull(config.topics[0] ?? "").catch((error: unknown) => {
        [failure, this.#isStopping] = [{ error }, true];
      }),
    );
    await this.#until(() => this.#isStopping);
    this.#flushAcks();
    await this.#until(() => !this.#running.size, this.#drainTimeoutMs);
    clearInterval(extender);
    const unfinished = [...this.#running.values()];
    this.#running.clear();
    for (const lease of unfinished) lease.controller.abort(new Error("the worker has stopped"));
    this.#settle(RELEASE, unfinished.map((lease) => lease.ackId));
    await this.#until(() => !this.#requests.size, SHUTDOWN_MS);
    if (failure) throw failure.error;
  }

  async #pull(defaultTopic: string): Promise<void> {
    while (!this.#isStopping) {
      const max = Math.min(this.#concurrency - this.#running.size, PULL_MESSAGES_MAX);
      if (max > 0) {
        const ackIds = this.#finished.splice(0, PULL_MESSAGES_MAX);
        // A pull that carries acks does not wait, so that their results arrive at once.
        this.#isLongPolling = !ackIds.length;
        const page = await this.#post<Page>("pull", {
          max,
          wait_s: this.#isLongPolling ? PULL_WAIT_S : 0,
          lease_s: this.#leaseS,
          ack_ids: ackIds.length ? ackIds : undefined,
        });
        if (this.#caller.encryption) {
          page.messages = await decryptAll(this.#caller.encryption, page.messages, (wire, error) => {
            this.#report(error);
            this.#settle({ verb: "nack", fields: { reason: error.message } }, [wire.ack_id]);
          });
        }
        this.#isLongPolling = false;
        if (this.#isStopping) this.#settle(RELEASE, page.messages.map((wire) => wire.ack_id));
        else for (const wire of page.messages) this.#start(wire, page.topic ?? defaultTopic);
      }
      await this.#until(() => this.#isStopping || this.#running.size < this.#concurrency);
    }
  }

  #start(wire: WireJob, topic: string): void {
    const held = this.#running.get(wire.id);
    if (held) {
      held.ackId = wire.ack_id; // The lease expired, but the handler is still running.
      return;
    }
    const lease = new Lease(wire.ack_id);
    const job = new Job(wire, topic, lease);
    this.#running.set(wire.id, lease);
    void this.#process(job, lease, replyIdOf(wire, job.topic));
  }

  async #process(job: Job, lease: Lease, replyId?: string): Promise<void> {
    let settlement = ACK;
    let reply: Reply | undefined;
    try {
      const result = await this.#callHandler(job, lease);
      if (replyId && !lease.choice) reply = await resultReply(this.#caller, result);
    } catch (error) {
      if (this.#running.get(job.id) !== lease) return;
      this.#report(error, job);
      const { type, message } = describeError(error);
      // The text can quote a decrypted payload, and a reason is stored unencrypted.
      const reason = this.#caller.encryption ? type : `${type}: ${message}`;
      // The requester is told of the failure, so a retry must not succeed unnoticed.
      settlement = { verb: replyId ? "term" : "nack", fields: { reason } };
      reply = { error: { type, message } };
    }
    if (this.#running.get(job.id) !== lease) return; // It was released at the drain timeout.
    settlement = lease.choice ?? settlement;
    if (replyId && settlement.verb !== "nack") {
      reply ??= { error: { type: "Terminated", message: settlement.fields?.reason ?? "" } };
      await sendReply(this.#caller, job.topic, replyId, reply).catch((error: unknown) =>
        this.#report(error, job),
      );
    }
    if (!this.#running.delete(job.id)) return;
    if (settlement !== ACK) this.#settle(settlement, [lease.ackId]);
    else if (this.#finished.push(lease.ackId) === 1 && (this.#isLongPolling || this.#isStopping)) {
      // Handlers that finish together share the request.
      this.#track(Promise.resolve().then(() => this.#flushAcks()));
    }
    this.#notify();
  }

  #callHandler(job: Job, lease: Lease): unknown {
    const { timeoutMs } = this.#options;
    if (timeoutMs === undefined) return this.#handler(job);
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        const error = new Error(`the handler did not return within ${timeoutMs} ms`);
        reject(Object.assign(error, { name: "TimeoutError" }));
        lease.controller.abort(error);
      }, timeoutMs);
      job.signal.addEventListener("abort", () => clearTimeout(timer));
      (async () => this.#handler(job))()
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    });
  }

  async #extendLeases(): Promise<void> {
    const holdMs = Math.max(HOLD_MS_MAX, this.#options.timeoutMs ?? 0);
    const ackIds = [...this.#running.values()]
      .filter((lease) => performance.now() - lease.sinceMs < holdMs)
      .map((lease) => lease.ackId);
    if (this.#isExtending) return;
    this.#isExtending = true;
    try {
      while (ackIds.length) {
        const body = { ack_ids: ackIds.splice(0, PULL_MESSAGES_MAX), lease_s: this.#leaseS };
        await this.#caller.call("POST", `${this.#path}:extend`, {
          body,
          timeoutMs: Math.max(this.#leaseS * 500, 1000),
        });
      }
    } catch {
      // The next round retries, and the pull reports an outage.
    }
    this.#isExtending = false;
  }

  #flushAcks(): void {
    this.#settle(ACK, this.#finished.splice(0));
  }

  #settle({ verb, fields }: Settlement, ackIds: string[]): void {
    while (ackIds.length) {
      const request = this.#post(verb, { ...fields, ack_ids: ackIds.splice(0, PULL_MESSAGES_MAX) });
      this.#track(request.catch((error: unknown) => this.#report(error)));
    }
  }

  /** Sends a pull or a settlement, and reports the leases that had expired. */
  async #post<T extends { results?: string[] }>(verb: string, body: object): Promise<T> {
    let isRepeat = false;
    const onRetry: CallOptions["onRetry"] = (error, failures) => {
      if (this.#hasEnded) throw error;
      isRepeat = true;
      this.#onRetry(error, failures);
    };
    const options = { body, waitMs: PULL_WAIT_S * 1000, timeoutMs: OUTAGE_MS_MAX, onRetry };
    const response = await this.#caller.call<T>("POST", `${this.#path}:${verb}`, options);
    // After a lost response, a stale ack id may have been settled by the first attempt.
    if (!isRepeat && response.results?.some((result) => result !== "ok")) {
      this.#report(new Error("a lease expired, so its message may be processed again"));
    }
    return response;
  }

  readonly #onRetry = (error: SprawlError, failures: number): void => {
    // A few failures are routine, as in a failover.
    if (failures > 5 && performance.now() >= this.#nextOutageReportMs) {
      this.#nextOutageReportMs = performance.now() + 10_000;
      this.#report(error);
    }
  };

  #report(error: unknown, job?: Job): void {
    const what = job ? `message ${job.id} failed on attempt ${job.attempt}:` : "";
    try {
      if (this.#options.onError) this.#options.onError(error, job);
      else console.error("Sprawl worker %s: %s", this.name, what, error);
    } catch (callbackError) {
      console.error("Sprawl worker %s: onError failed:", this.name, callbackError);
    }
  }

  /** Makes `run` wait for a request before it returns. */
  #track(request: Promise<unknown>): void {
    const done: Promise<void> = request.then(() => {
      this.#requests.delete(done);
      this.#notify();
    });
    this.#requests.add(done);
  }

  async #until(isDone: () => boolean, timeoutMs?: number): Promise<void> {
    let isLate = false;
    const expire = () => {
      isLate = true;
      this.#notify();
    };
    const timer = timeoutMs === undefined ? undefined : setTimeout(expire, timeoutMs);
    while (!isDone() && !isLate) await new Promise<void>((wake) => this.#waiters.push(wake));
    clearTimeout(timer);
  }

  #notify(): void {
    for (const wake of this.#waiters.splice(0)) wake();
  }
}
