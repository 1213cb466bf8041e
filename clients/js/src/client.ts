import { Caller, segment } from "./caller.js";
import { Dispatcher } from "./dispatcher.js";
import { checkEncryption, encryptAll } from "./encrypted-messages.js";
import { EncryptingDispatcher } from "./encrypting-dispatcher.js";
import type { Encryption } from "./encryption.js";
import { checkRange, invalid, SprawlError } from "./errors.js";
import { Producer } from "./producer.js";
import type { ProducerOptions } from "./producer.js";
import { Publisher, toFields } from "./publisher.js";
import type { Outgoing, Publishable, PublishOptions, Receipt } from "./publisher.js";
import { prepareCall } from "./raw-call.js";
import { Reader } from "./reader.js";
import type { ReadOptions } from "./reader.js";
import { newReplyAddress, receiveReply, REPLY_HEADER } from "./replies.js";
import { TokenSource } from "./token.js";
import type { Token } from "./token.js";
import { runTransaction } from "./transaction.js";
import type { Transaction, TransactionOptions } from "./transaction.js";
import { FetchTransport } from "./transport.js";
import type { Transport } from "./transport.js";
import { Worker } from "./worker.js";
import type { Handler, WorkerOptions } from "./worker.js";

export interface ClientOptions {
  /** A bearer token or JWT. A function is called again as its token expires. */
  token?: Token;
  /** The deadline of a call, including retries. The default is 30,000. */
  timeoutMs?: number;
  /** Replaces the HTTP implementation. */
  transport?: Transport;
  /** Keys with which to encrypt and decrypt all payloads end to end. */
  encryption?: Encryption;
}

/** The result of `Client.cancel`. `cancelled` is false if it was too late for a subscription. */
export interface Cancellation {
  id: string;
  cancelled: boolean;
  subscriptions: { name: string; result: "cancelled" | "leased" | "settled" }[];
}

/** A client for one Sprawl node or cluster. */
export class Client {
  readonly #caller: Caller;
  readonly #publisher: Publisher;
  readonly #dispatcher: Dispatcher;
  readonly #busyProducers = new Set<Producer>();
  readonly #workers = new Set<Worker>();

  /** @param urls One URL, a comma-separated list or an array. Later URLs are used for failover. */
  constructor(
    urls: string | readonly string[] = "http://localhost:8080",
    { token, timeoutMs = 30_000, transport = new FetchTransport(), encryption, ...others }: ClientOptions = {},
  ) {
    checkRange("timeoutMs", timeoutMs, 1);
    this.#caller = new Caller(urls, new TokenSource(token), transport, timeoutMs);
    this.#caller.encryption = checkEncryption(encryption, others);
    this.#publisher = new Publisher(this.#caller);
    this.#dispatcher = new (encryption ? EncryptingDispatcher : Dispatcher)(this.#publisher);
  }

  /** Publishes one message, and resolves once it is acknowledged. A retry stores no second copy. */
  async publish(topic: string, message: Publishable, options: PublishOptions = {}): Promise<Receipt> {
    const [fields] = await encryptAll(this.#caller.encryption, [toFields(message)]);
    const encoded = this.#publisher.encode(fields!);
    const [result] = await this.#publisher.publish(topic, [encoded], options);
    if (result instanceof SprawlError) throw result;
    return result!;
  }

  /**
   * Publishes several messages, in order within each partition. The batch is not atomic.
   *
   * Rejects with the first failure, whose `problem.results` has each message's receipt or error.
   */
  async publishBatch(
    topic: string,
    messages: readonly Publishable[],
    options: PublishOptions = {},
  ): Promise<Receipt[]> {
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
   */
  transaction(build: (transaction: Transaction) => unknown, options: TransactionOptions = {}): Promise<Receipt[]> {
    return runTransaction(this.#caller, build, options);
  }

  /** Creates a producer, which collects single messages into batches. */
  producer(options: ProducerOptions = {}): Producer {
    this.#caller.encryption?.checkPublisher();
    const producer: Producer = new Producer(this.#dispatcher, options, (isBusy) => {
      if (isBusy) this.#busyProducers.add(producer);
      else this.#busyProducers.delete(producer);
    });
    return producer;
  }

  /** Creates a reader for a topic, or for a pattern such as `orders.*`. */
  read(topic: string, options: ReadOptions = {}): Reader {
    this.#caller.encryption?.checkConsumer();
    return new Reader(this.#caller, topic, options);
  }

  /** Creates a worker for the subscription `name`. Call its `run` method. */
  worker(name: string, handler: Handler, options: WorkerOptions = {}): Worker {
    this.#caller.encryption?.checkConsumer();
    const onEnd = () => void this.#workers.delete(worker);
    const worker: Worker = new Worker(this.#caller, name, handler, options, onEnd);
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
    { timeoutMs = this.#caller.timeoutMs }: { timeoutMs?: number } = {},
  ): Promise<T> {
    this.#caller.encryption?.checkConsumer();
    const signal = AbortSignal.timeout(Math.ceil(checkRange("timeoutMs", timeoutMs, 1)));
    const { secret, header } = await newReplyAddress(topic);
    const isBare = typeof message === "string" || message instanceof Uint8Array;
    const outgoing: Outgoing = isBare ? { data: message } : message;
    const headers = { ...outgoing.headers, [REPLY_HEADER]: header };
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
   * Withdraws a delayed or waiting message from its subscriptions, or from the given one. If `id` is
   * an idempotency key that several topics have, name the `topic` or the `subscription`.
   */
  async cancel(id: string, options: { subscription?: string; topic?: string } = {}): Promise<Cancellation> {
    return this.call("POST", `/v1/messages/${segment(id, "message id")}:cancel`, options);
  }

  /** Sends a request to any JSON route that is safe to retry, such as `PUT /v1/schedules/NAME`. */
  async call<T = unknown>(method: string, path: string, body?: unknown): Promise<T> {
    if (!path.startsWith("/")) throw invalid(`path "${path}" must start with /`);
    try {
      return await this.#caller.call<T>(method, path, await prepareCall(this.#caller.encryption, method, path, body));
    } finally {
      const topic = /^\/v1\/topics\/([^/:?]+)(?:$|[:?])/.exec(path)?.[1];
      if (topic && method !== "GET") this.#dispatcher.invalidateMetadata(topic);
    }
  }

  /** Stops the workers, flushes the producers and closes all connections. */
  async close(): Promise<void> {
    try {
      await Promise.all(Array.from(this.#workers, (worker) => worker.stop()));
      const flushes = Array.from(this.#busyProducers, (producer) => producer.close());
      await Promise.allSettled(flushes);
      await Promise.all(flushes);
    } finally {
      this.#caller.close();
    }
  }
}
