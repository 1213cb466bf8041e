import { segment } from "./caller.js";
import type { Dispatcher } from "./dispatcher.js";
import { checkRange, closed, SprawlError } from "./errors.js";
import { checkCallback, checkOptions } from "./options.js";
import { ObservedPromise } from "./producer-registry.js";
import type { Failure, ProducerRegistry } from "./producer-registry.js";
import { MESSAGE_OPTIONS, toFields } from "./publisher.js";
import type { MessageFields, MessageOptions, Publishable, PublishOptions, Receipt } from "./publisher.js";
import { toRecord } from "./record-batch.js";
import type { BatchRecord } from "./record-batch.js";
import { callOnError } from "./reporting.js";
import type { Delivery } from "./partition-queue.js";

export interface ProducerOptions extends Pick<PublishOptions, "durability"> {
  /** Time that a batch waits for more messages. The default is 5. */
  lingerMs?: number;
  /** Number of pending messages at which `publish` throws `queue_full`. The default is 100,000. */
  maxPending?: number;
  /** Receives the failure of each message whose promise was ignored. The default logs a sample. */
  onError?: (error: unknown, topic: string) => void;
}

/** The messages of one topic that were published within one linger time. */
interface Batch {
  readonly messages: PendingMessage[];
  send(): void;
  onResult(failure?: Failure): void;
}

class PendingMessage implements Delivery {
  readonly record: BatchRecord | undefined;
  readonly receipt: ObservedPromise<Receipt>;
  isSettled = false;
  #resolve!: (receipt: Receipt) => void;
  #reject!: (error: unknown) => void;

  constructor(
    readonly fields: MessageFields,
    readonly batch: Batch,
  ) {
    this.record = toRecord(fields);
    this.receipt = new ObservedPromise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
  }

  resolve(receipt: Receipt): void {
    if (this.isSettled) return;
    this.isSettled = true;
    this.#resolve(receipt);
    this.batch.onResult();
  }

  reject(error: unknown): void {
    if (this.isSettled) return;
    this.isSettled = true;
    this.receipt.suppressUnhandledRejection();
    this.#reject(error);
    this.batch.onResult({ error, receipt: this.receipt });
  }
}

/**
 * Collects messages into batches. The messages of a partition are stored once, in call order.
 *
 * ```js
 * const producer = client.producer();
 * for (const order of orders) producer.publish("orders", { json: order, key: order.customer });
 * await producer.flush();
 * ```
 *
 * If neither the promise, `onError` nor a running `flush` receives a failure, the client logs it, at
 * most once in ten seconds. The next `flush` rejects with it, or else `client.close()` does.
 *
 * A batch is retried for the client's `timeoutMs`. A retry stores no second copy, even after a
 * restart, a failover or the addition of partitions. A rejected message fails alone. Producers can be
 * short-lived, but reuse the client, because each of its producer ids uses a node's memory for ten
 * minutes.
 *
 * A key selects the same partition as in `client.publish`. Messages without one are spread
 * round-robin, and avoid an unavailable partition. Such a partition delays the others only while the
 * partitioning changes, and in the last three cases below. Each partition's batch is one request,
 * which counts towards a request quota. If batches are small, raise `lingerMs`.
 *
 * A message's timestamp is the time at which its batch was sent, unless the topic has `LogAppendTime`.
 * The client corrects a wrong local clock from the nodes' responses, so only the first batches can be
 * off, by two seconds. Receipts, delays and TTLs use the append time.
 *
 * ## JSON fallback
 *
 * In these cases a producer sends JSON with idempotency keys instead of binary batches, with the
 * guarantees of `publishBatch`. One request then covers all partitions.
 *
 * | Case | Highest message rate of the client |
 * |---|---|
 * | Several partitions would average fewer than four messages each | 200/s, with bursts of 2,000 |
 * | A request or connection quota returned 429 in the last ten minutes | 1,500/s, with bursts of 100,000 |
 * | The topic's metadata is unavailable | Any |
 * | A custom `transport` has no `sendBinary` method | Any |
 *
 * Once a producer has replaced a job, that topic's messages are also sent as JSON.
 */
export class Producer {
  readonly #dispatcher: Dispatcher;
  readonly #durability: PublishOptions["durability"];
  readonly #lingerMs: number;
  readonly #maxPending: number;
  readonly #openBatches = new Map<string, Batch>();
  readonly #pendingBatches = new Map<Batch, Promise<void>>();
  readonly #registry: ProducerRegistry;
  readonly #onError: ProducerOptions["onError"];
  #flushesCount = 0;
  #pendingCount = 0;
  #firstError: unknown;
  #isClosed = false;
  #isAborted = false;
  /** When `close` was called, or a message was last acknowledged after that. */
  #progressMs = 0;
  #closeTimer?: ReturnType<typeof setTimeout>;

  /** @internal */
  constructor(dispatcher: Dispatcher, options: ProducerOptions, registry: ProducerRegistry) {
    checkOptions("producer", options, ["durability", "lingerMs", "maxPending", "onError"]);
    checkCallback("onError", options.onError);
    this.#dispatcher = dispatcher;
    this.#durability = options.durability;
    this.#lingerMs = checkRange("lingerMs", options.lingerMs ?? 5, 0);
    this.#maxPending = checkRange("maxPending", options.maxPending ?? 100_000, 1);
    this.#onError = options.onError;
    this.#registry = registry;
  }

  /** The number of accepted messages that have neither been acknowledged nor failed. */
  get pendingCount(): number {
    return this.#pendingCount;
  }

  /**
   * Buffers a message. The promise may be ignored, because `flush` and `close` report a failure.
   *
   * @throws At the call, if the message is invalid or the producer is closed or full.
   */
  publish(topic: string, message: Publishable, options?: MessageOptions): Promise<Receipt> {
    if (options !== undefined) checkOptions("publish", options, MESSAGE_OPTIONS);
    if (this.#isClosed) throw closed("producer");
    if (this.#dispatcher.publisher.caller.closeSignal.aborted) throw closed("client");
    if (this.#pendingCount >= this.#maxPending) {
      const detail = `the producer has ${this.#maxPending} pending messages; await flush()`;
      throw new SprawlError({ code: "queue_full", detail, retryable: true });
    }
    if (!this.#openBatches.has(topic)) segment(topic, "topic name");
    const fields = toFields(message, options);
    const batch = this.#openBatches.get(topic) ?? this.#openBatch(topic);
    const pending = new PendingMessage(fields, batch);
    batch.messages.push(pending);
    this.#pendingCount++;
    return pending.receipt;
  }

  /** Waits for the earlier messages. Rejects with the first failure since the last flush. */
  async flush(): Promise<void> {
    this.#flushesCount++;
    await Promise.all(this.#pendingBatches.values());
    this.#flushesCount--;
    const error = this.#firstError;
    this.#firstError = undefined;
    if (error === undefined) return;
    this.#registry.clearIgnored(this);
    throw error;
  }

  /**
   * Rejects further messages, and flushes. Once none has been acknowledged for the client's
   * `timeoutMs`, the remaining messages fail with the code `closed`.
   */
  close(): Promise<void> {
    this.#isClosed = true;
    if (this.#pendingCount && !this.#closeTimer) {
      for (const batch of this.#openBatches.values()) batch.send();
      this.#progressMs = performance.now();
      this.#checkProgress();
    }
    return this.flush();
  }

  /**
   * Closes the producer and discards its pending messages, which fail with the code `closed`.
   * A message that was already sent may still be stored. Its error has the outcome `unknown`.
   */
  abort(): void {
    this.#isClosed = this.#isAborted = true;
    this.#failPending("the producer was aborted before the message was acknowledged");
  }

  /** Fails the pending messages unless one has been acknowledged within the timeout. */
  #checkProgress(): void {
    const leftMs = this.#progressMs + this.#dispatcher.publisher.caller.timeoutMs - performance.now();
    if (leftMs > 0) this.#closeTimer = setTimeout(() => this.#checkProgress(), leftMs);
    else this.#failPending(`close() timed out with ${this.#pendingCount} unacknowledged message(s), which may be lost`);
  }

  #failPending(detail: string): void {
    const unsent = new Set(this.#openBatches.values());
    for (const batch of this.#pendingBatches.keys()) {
      const error = new SprawlError({ code: "closed", detail, outcome: unsent.has(batch) ? "none" : "unknown" });
      for (const message of batch.messages) message.reject(error);
    }
    this.#openBatches.clear();
  }

  #onFailure(topic: string, failure: Failure): void {
    if (this.#isAborted) return;
    this.#firstError ??= failure.error;
    if (failure.receipt.isObserved) return;
    if (this.#onError) callOnError(() => this.#onError!(failure.error, topic));
    else if (!this.#flushesCount) this.#registry.addIgnored(this, topic, failure);
  }

  #openBatch(topic: string): Batch {
    let settledCount = 0;
    const { promise: done, resolve: complete } = Promise.withResolvers<void>();
    const batch: Batch = {
      messages: [],
      send: () => {
        clearTimeout(lingerTimer);
        this.#openBatches.delete(topic);
        this.#dispatcher.submit(topic, this.#durability, batch.messages);
      },
      onResult: (failure) => {
        if (failure) this.#onFailure(topic, failure);
        else if (this.#isClosed) this.#progressMs = performance.now();
        this.#pendingCount--;
        if (++settledCount < batch.messages.length) return;
        clearTimeout(lingerTimer);
        this.#pendingBatches.delete(batch);
        if (!this.#pendingCount) {
          clearTimeout(this.#closeTimer);
          this.#registry.setIdle(this);
        }
        complete();
      },
    };
    const lingerTimer = setTimeout(() => batch.send(), this.#lingerMs);
    this.#openBatches.set(topic, batch);
    this.#pendingBatches.set(batch, done);
    this.#registry.setBusy(this);
    return batch;
  }
}
