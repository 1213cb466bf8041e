import { Caller } from "./caller.js";
import { Dispatcher } from "./dispatcher.js";
import { checkEncryption, encryptAll } from "./encrypted-messages.js";
import { EncryptingDispatcher } from "./encrypting-dispatcher.js";
import type { Encryption } from "./encryption.js";
import { checkRange, invalid, SprawlError } from "./errors.js";
import { JobBatches, submitBatch } from "./job-batches.js";
import type { JobBatch, JobBatchStatus } from "./job-batches.js";
import { explainMessage, getStatus, jobPath, WAIT_OPTIONS, waitForEnd, waitForResult } from "./job-status.js";
import type { Explanation, JobScope, JobStatus, TimelineEntry, WaitOptions } from "./job-status.js";
import { createOutputUrl, followOutput, readTimeline, sendSignal } from "./job-steps.js";
import type { OutputEvent, OutputOptions, OutputUrlOptions, SignalOptions, SignalReceipt } from "./job-steps.js";
import { JobWaiter } from "./job-waiter.js";
import { listKeys, NO_OVERRIDE, setKey } from "./key-overrides.js";
import type { KeyOverride, KeySettings } from "./key-overrides.js";
import { listJobs, listWorkers } from "./listings.js";
import type { JobInfo, JobState, WorkerList } from "./listings.js";
import { randomHex } from "./message.js";
import { checkOptions, CLIENT_OPTIONS, headersToObject } from "./options.js";
import { Producer } from "./producer.js";
import type { ProducerOptions } from "./producer.js";
import { ProducerRegistry } from "./producer-registry.js";
import { MESSAGE_OPTIONS, PUBLISH_OPTIONS, Publisher, toFields } from "./publisher.js";
import type { MessageOptions, Outgoing, Publishable, PublishOptions, Receipt } from "./publisher.js";
import { prepareCall } from "./raw-call.js";
import { Reader } from "./reader.js";
import type { ReadOptions } from "./reader.js";
import { newReplyAddress, receiveReply, REPLY_HEADER } from "./replies.js";
import { changeSchedule, runSchedule } from "./schedules.js";
import type { ScheduleInfo, ScheduleRun } from "./schedules.js";
import { TokenSource } from "./token.js";
import type { Token } from "./token.js";
import { runTransaction } from "./transaction.js";
import type { Transaction, TransactionOptions } from "./transaction.js";
import { FetchTransport } from "./transport.js";
import type { Transport } from "./transport.js";
import { DEFAULT_URL } from "./urls.js";
import type { NodeUrls } from "./urls.js";
import { Worker } from "./worker.js";
import type { Handler, WorkerOptions } from "./worker.js";

export interface ClientOptions {
  /**
   * A bearer token or JWT. A function is called every minute, at half a JWT's lifetime and after a
   * 401.
   */
  token?: Token;
  /** The deadline of a call, including retries. The default is 30,000. */
  timeoutMs?: number;
  /**
   * Replaces the HTTP implementation.
   *
   * In Node.js, the default has its own connections, so tools that patch `node:http`, such as nock and
   * tracers, do not see its requests.
   */
  transport?: Transport;
  /** Keys with which to encrypt and decrypt all payloads end to end. */
  encryption?: Encryption;
}

/** One consequence of a request. `kind` is a word such as `delete` or `skip`, and `text` describes it. */
export interface Effect {
  kind: string;
  resource: string;
  text: string;
  name?: string | null;
  messages?: number | null;
}

/** The result of `Client.cancel`. `cancelled` is false if it was too late for a subscription. */
export interface Cancellation {
  id: string;
  cancelled: boolean;
  /** Whether a worker has the job, and is asked to stop. The job is not retried, but its handler may still finish. */
  stopping?: boolean;
  subscriptions: { name: string; result: "cancelled" | "leased" | "settled"; stopping?: boolean }[];
  dry_run?: boolean;
  /** What the request did or would do. */
  effects?: Effect[];
}

/** The result of `Client.promote`. `promoted` is false if the job was delayed in no subscription. */
export interface Promotion {
  id: string;
  promoted: boolean;
  subscriptions: { name: string; result: "promoted" | "waiting" | "blocked" | "leased" | "settled" }[];
}

/**
 * A client for one Sprawl node or cluster.
 *
 * It connects only to the configured URLs, and has no compression or tracing. An unknown option is a
 * `TypeError`. A user name and password in a URL are ignored, with a warning.
 *
 * ## Retries and failover
 *
 * The client moves to the next URL after a connection error, a 502, 503 or 504, or about two seconds
 * on an unresponsive node. It tries each URL before it backs off, and a request times out after 20 s.
 * In Node.js, it also replaces connections that a load balancer has dropped.
 *
 * ## In a browser
 *
 * ```js
 * const client = new Client("/broker", { token: () => fetch("/token").then((r) => r.text()) });
 * ```
 *
 * A URL that starts with `/` or `.` is relative to the page. One that could be a path or a host, such
 * as `api/broker`, is rejected if the client has a token, and is otherwise used as a host with a
 * warning. `localhost` and the page's own host name are always hosts. A page from another origin needs
 * `-corsOrigins`; see `docs/reference/tls.md#browsers`.
 *
 * A reader that has caught up waits on a WebSocket, which it authenticates with a ticket. Let your
 * proxy and your content security policy allow both. Workers, `request` and readers whose WebSocket
 * fails use long polls. The tabs of an origin keep at most three of those open, and the others poll
 * twice a second. A custom `transport` turns off both the WebSockets and this limit.
 */
export class Client {
  readonly #caller: Caller;
  readonly #waiter: JobWaiter<JobStatus>;
  readonly #publisher: Publisher;
  readonly #dispatcher: Dispatcher;
  readonly #producers = new ProducerRegistry();
  readonly #workers = new Set<Worker>();

  /**
   * @param urls One URL, a comma-separated list or an array. Later URLs are used for failover. The
   * default is `http://localhost:8080`.
   */
  constructor(urls: NodeUrls = DEFAULT_URL, options: ClientOptions = {}) {
    checkOptions("client", options, CLIENT_OPTIONS);
    const { token, timeoutMs = 30_000, transport = new FetchTransport(), encryption } = options;
    checkRange("timeoutMs", timeoutMs, 1);
    this.#caller = new Caller(urls, new TokenSource(token), transport, timeoutMs);
    this.#waiter = new JobWaiter(this.#caller);
    this.#caller.encryption = checkEncryption(encryption);
    this.#publisher = new Publisher(this.#caller);
    this.#dispatcher = new (encryption ? EncryptingDispatcher : Dispatcher)(this.#publisher);
  }

  /**
   * Publishes one message, and resolves once it is acknowledged. A retry stores no second copy.
   *
   * A field of the message takes precedence over the same option.
   */
  async publish(topic: string, message: Publishable, options: PublishOptions & MessageOptions = {}): Promise<Receipt> {
    checkOptions("publish", options, [...PUBLISH_OPTIONS, ...MESSAGE_OPTIONS]);
    const [fields] = await encryptAll(this.#caller.encryption, [toFields(message, options)]);
    const encoded = this.#publisher.encode(fields!);
    const [result] = await this.#publisher.publish(topic, [encoded], options);
    if (result instanceof SprawlError) throw result;
    return result!;
  }

  /**
   * Publishes several messages, in order within each partition. The batch is not atomic.
   *
   * Rejects with the first failure, whose `problem.results` has each message's receipt or error.
   *
   * Every message gets an idempotency key, and only those that failed with a retryable error are
   * resent.
   */
  async publishBatch(
    topic: string,
    messages: readonly Publishable[],
    options: PublishOptions = {},
  ): Promise<Receipt[]> {
    checkOptions("publishBatch", options, PUBLISH_OPTIONS);
    if (!Array.isArray(messages)) throw new TypeError("messages must be an array");
    const batch = await encryptAll(this.#caller.encryption, messages.map((message) => toFields(message)));
    const encoded = batch.map((fields) => this.#publisher.encode(fields));
    const results = await this.#publisher.publish(topic, encoded, options);
    const first = results.find((result) => result instanceof SprawlError);
    if (first) throw new SprawlError({ ...first.problem, outcome: first.outcome, results });
    return results as Receipt[];
  }

  /**
   * Stores all or none of the messages that `build` adds, and resolves with their receipts in order.
   * If `build` throws, nothing is sent. A retry stores no second copy, and does not call it again.
   *
   * `build` may be async.
   *
   * ```js
   * // checkout.mjs
   * import { Client } from "sprawl-client";
   *
   * const client = new Client("http://localhost:8080");
   * const receipts = await client.transaction((tx) => {
   *   tx.publish("orders", { json: { id: 8 }, key: "alice" });
   *   tx.publish("payments", { json: { cents: 900 }, key: "alice" });
   * });
   * console.log(receipts.map((receipt) => receipt.topic));
   * await client.close();
   * ```
   *
   * ```console
   * $ node checkout.mjs
   * [ 'orders', 'payments' ]
   * ```
   */
  transaction(build: (transaction: Transaction) => unknown, options: TransactionOptions = {}): Promise<Receipt[]> {
    return runTransaction(this.#caller, build, options);
  }

  /**
   * Publishes a job batch: all of its `jobs` or none, and `then` exactly once when they have finished.
   * Submitting the same job batch again has no effect, even if it was cancelled. To run it again, delete it first.
   */
  submitBatch(id: string, batch: JobBatch): Promise<JobBatchStatus> {
    return submitBatch(this.#caller, id, batch);
  }

  /** Returns the API that follows and cancels job batches. */
  jobBatches(): JobBatches {
    return new JobBatches(this.#caller);
  }

  /** Creates a producer, which collects single messages into batches. */
  producer(options: ProducerOptions = {}): Producer {
    this.#caller.encryption?.checkPublisher();
    return new Producer(this.#dispatcher, options, this.#producers);
  }

  /** Creates a reader for a topic, or for a pattern such as `orders.*`. */
  read(topic: string, options: ReadOptions = {}): Reader {
    this.#caller.encryption?.checkConsumer();
    return new Reader(this.#caller, topic, options);
  }

  /**
   * Creates a worker for a subscription, or for several in priority order. Call its `run` method.
   *
   * Priorities, prefetching and final failures work as in
   * `docs/reference/python-client.md#clientworker`.
   *
   * ```js
   * const topics = { urgent: ["emails.urgent"], bulk: ["emails.bulk"] };
   * await client.worker(["urgent", "bulk"], sendEmail, { topics }).run();
   * ```
   *
   * With `topics`, a missing subscription is created, starting at the earliest message. `settings` has
   * the names and units of the HTTP API. If they differ from those of an existing subscription, the
   * worker warns and uses the stored ones, unless you pass `update: true`. It fails if the
   * subscription reads none of its `topics`.
   */
  worker(name: string | readonly string[], handler: Handler, options: WorkerOptions = {}): Worker {
    this.#caller.encryption?.checkConsumer();
    const onEnd = () => void this.#workers.delete(worker);
    const worker: Worker = new Worker(this.#caller, name, handler, options, onEnd, this.defaultWorkerName());
    this.#workers.add(worker);
    return worker;
  }

  /**
   * Publishes a message, and resolves with what a worker's handler returns for it.
   *
   * Rejects with the code `handler_failed` if the handler throws, or `timeout` after `timeoutMs`.
   */
  async request<T = unknown>(
    topic: string,
    message: string | Uint8Array | Omit<Outgoing, "idempotencyKey">,
    options: { timeoutMs?: number } = {},
  ): Promise<T> {
    checkOptions("request", options, ["timeoutMs"]);
    const { timeoutMs = this.#caller.timeoutMs } = options;
    this.#caller.encryption?.checkConsumer();
    const signal = AbortSignal.timeout(Math.ceil(checkRange("timeoutMs", timeoutMs, 1)));
    const { secret, header } = newReplyAddress(topic);
    const isBare = typeof message === "string" || message instanceof Uint8Array;
    const outgoing: Outgoing = isBare ? { data: message } : message;
    const headers = { ...headersToObject(outgoing.headers), [REPLY_HEADER]: header };
    let id: string | undefined;
    try {
      ({ id } = await this.publish(topic, { ...outgoing, headers }, { signal }));
      return (await receiveReply(this.#caller, topic, secret, signal)) as T;
    } catch (error) {
      if (id && error instanceof SprawlError) error.outcome = "unknown";
      if (error !== signal.reason) throw error;
      const detail = `no reply from ${topic} within ${timeoutMs} ms; a worker may still handle the message`;
      throw new SprawlError({ code: "timeout", detail, retryable: true, outcome: "unknown", id });
    }
  }

  /**
   * Cancels a waiting or running job in its subscriptions, or in the given one. If `job` is
   * an idempotency key that several topics have, name the `topic` or the `subscription`. With
   * `dryRun`, it only reports the effects.
   */
  async cancel(
    job: Receipt | string,
    options: { subscription?: string; topic?: string; dryRun?: boolean } = {},
  ): Promise<Cancellation> {
    checkOptions("cancel", options, ["subscription", "topic", "dryRun"]);
    const { dryRun, ...body } = options;
    const path = jobPath(job, dryRun ? "cancel?dry_run=true" : "cancel");
    const key = typeof job === "object" && job.idempotencyKey;
    try {
      return await this.call("POST", path, body);
    } catch (error) {
      if (!key || !(error instanceof SprawlError && [403, 404].includes(error.status))) throw error;
      // If a job does not name its publisher, its key shows that a mere publisher may cancel it.
      return this.call("POST", path, { ...body, idempotency_key: key });
    }
  }

  /** Gets a job's state, attempts, error and progress. `job` is its receipt or any of its ids. */
  async status(job: Receipt | string, options: JobScope = {}): Promise<JobStatus> {
    checkOptions("status", options, ["subscription", "topic"]);
    return getStatus(this.#caller, job, options);
  }

  /**
   * Waits until a job is final, whatever its outcome, or until its job batch is held. Its subscription
   * must keep a history. All calls of `wait` and `result` share a few connections.
   */
  async wait(job: Receipt | string, options: WaitOptions = {}): Promise<JobStatus> {
    checkOptions("wait", options, WAIT_OPTIONS);
    return waitForEnd(this.#waiter, job, options);
  }

  /**
   * Waits for a job to finish, and resolves to its result. Its worker needs `storeResults`.
   *
   * | Rejects with the code | If |
   * |---|---|
   * | `handler_failed` | The job was dead-lettered, cancelled, skipped, filtered or replaced, or is a held job batch |
   * | `result_not_stored` | It was acknowledged without a result |
   * | `subscription_conflict` | Its subscription keeps no history |
   * | `timeout` | It has not finished in time; it may still do so |
   *
   * It also rejects if the job does not exist, or no record of it is left.
   */
  async result<T = unknown>(job: Receipt | string, options: WaitOptions = {}): Promise<T> {
    checkOptions("result", options, WAIT_OPTIONS);
    return (await waitForResult(this.#waiter, job, options)) as T;
  }

  /**
   * Sends a signal to a job, which keeps it until one of its waits receives it. `value` is bytes or
   * JSON, and is encrypted like a result. Rejects with the code `job_finished` if the job has ended.
   */
  async signal(job: Receipt | string, name: string, value?: unknown, options: SignalOptions = {}): Promise<SignalReceipt> {
    checkOptions("signal", options, ["id", "subscription", "topic"]);
    return sendSignal(this.#caller, job, name, value, options);
  }

  /** Lists a job's steps, waits, signals and children, oldest first. `values` includes their values. */
  async timeline(job: Receipt | string, options: JobScope & { values?: boolean } = {}): Promise<TimelineEntry[]> {
    checkOptions("timeline", options, ["values", "subscription", "topic"]);
    return readTimeline(this.#caller, job, options);
  }

  /** Follows a job's output, and resumes after a lost connection. The last event is `end`. */
  output<T = unknown>(job: Receipt | string, options: OutputOptions = {}): AsyncIterableIterator<OutputEvent<T>> {
    checkOptions("output", options, ["after", "subscription", "topic", "signal", "waitForPublish"]);
    return followOutput(this.#caller, job, options) as AsyncIterableIterator<OutputEvent<T>>;
  }

  /** Returns a URL with which a browser's `EventSource` follows this job's output, and nothing else. */
  async outputUrl(job: Receipt | string, options: OutputUrlOptions = {}): Promise<string> {
    checkOptions("outputUrl", options, ["ttlMs", "subscription", "topic", "waitForPublish"]);
    return createOutputUrl(this.#caller, job, options);
  }

  /** Finds out what each subscription has done with a message. */
  async explain(job: Receipt | string, options: JobScope = {}): Promise<Explanation> {
    checkOptions("explain", options, ["subscription", "topic"]);
    return explainMessage(this.#caller, job, options);
  }

  /** Makes a delayed or retrying job due now. `subscription` and `topic` are as for `cancel`. */
  async promote(job: Receipt | string, options: { subscription?: string; topic?: string } = {}): Promise<Promotion> {
    checkOptions("promote", options, ["subscription", "topic"]);
    return this.call("POST", jobPath(job, "promote"), options);
  }

  /**
   * Iterates over a subscription's unsettled jobs, and then over the finished ones in its history. The
   * default `state` is `all` with a `key`, and otherwise any unsettled one.
   */
  listJobs(subscription: string, options: { state?: JobState | "all"; key?: string } = {}): AsyncIterable<JobInfo> {
    checkOptions("listJobs", options, ["state", "key"]);
    return listJobs(this.#caller, subscription, options);
  }

  /** Lists a subscription's workers and the jobs that they hold. */
  async listWorkers(subscription: string): Promise<WorkerList> {
    return listWorkers(this.#caller, subscription);
  }

  /** Stops a schedule until it is resumed. */
  async pauseSchedule(name: string): Promise<ScheduleInfo> {
    return changeSchedule(this.#caller, name, "pause");
  }

  /** Continues a paused schedule. The occurrences of the pause are not published. */
  async resumeSchedule(name: string): Promise<ScheduleInfo> {
    return changeSchedule(this.#caller, name, "resume");
  }

  /** Publishes a schedule's message now, also if it is paused. */
  async runSchedule(name: string): Promise<ScheduleRun> {
    return runSchedule(this.#caller, name);
  }

  /**
   * Pauses or resumes one key of a subscription, or changes its limits. Its other settings and its leases stay.
   *
   * ```js
   * await client.setKey("exporter", "acme", { max_in_flight: 10, max_rate: 5 });
   * await client.setKey("exporter", "globex", { paused: true });
   * ```
   */
  setKey(subscription: string, key: string | Uint8Array, settings: KeySettings): Promise<KeyOverride> {
    return setKey(this.#caller, subscription, key, settings);
  }

  /** Resumes one key of a subscription, and removes its own limits. */
  resetKey(subscription: string, key: string | Uint8Array): Promise<KeyOverride> {
    return setKey(this.#caller, subscription, key, NO_OVERRIDE);
  }

  /** Iterates over the keys of a subscription that are paused or have their own limits. */
  listKeys(subscription: string): AsyncIterable<KeyOverride> {
    return listKeys(this.#caller, subscription);
  }

  /**
   * Sends a request to any JSON route, such as `PUT /v1/schedules/NAME`. One that may have taken
   * effect is retried only if it is `idempotent`, which by default depends on the route.
   *
   * By default, that is every method except `POST`. A `POST` is idempotent if it publishes, because
   * the client adds an idempotency key, or if it settles, extends, pauses, resumes, cancels, promotes,
   * receives replies or issues a ticket. A purge or a seek is not. A browser may itself resend a
   * request if a reused connection closes before any response.
   *
   * With encryption, this method encrypts a schedule's message, rejects the other routes that have a
   * payload, and decrypts nothing. Use `Encryption.decrypt` for that.
   */
  async call<T = unknown>(
    method: string,
    path: string,
    body?: unknown,
    options: { idempotent?: boolean } = {},
  ): Promise<T> {
    checkOptions("call", options, ["idempotent"]);
    method = method.toUpperCase();
    if (!path.startsWith("/")) throw invalid(`path "${path}" must start with /`);
    try {
      const call = await prepareCall(this.#caller.encryption, method, path, body);
      const isIdempotent = options.idempotent ?? call.isIdempotent;
      return await this.#caller.call<T>(method, path, { ...call, isIdempotent });
    } finally {
      const topic = /^\/v1\/topics\/([^/:?]+)(?:$|[:?])/.exec(path)?.[1];
      if (topic && method !== "GET") this.#dispatcher.invalidateMetadata(topic);
    }
  }

  /**
   * Stops the workers, flushes the producers and closes all connections.
   *
   * Rejects if a flush fails, or if the application has ignored an earlier failure of a producer.
   */
  async close(): Promise<void> {
    try {
      await Promise.all(Array.from(this.#workers, (worker) => worker.stop()));
      await this.#producers.close();
    } finally {
      this.#caller.close();
    }
  }

  protected defaultWorkerName(): string {
    return `browser-${randomHex(4)}`;
  }
}
