import { segment } from "./caller.js";
import type { Dispatcher } from "./dispatcher.js";
import { checkRange, closed, SprawlError } from "./errors.js";
import { checkCallback, warnUnknownOptions } from "./options.js";
import { ObservedPromise } from "./producer-registry.js";
import type { Failure, ProducerRegistry } from "./producer-registry.js";
import { MESSAGE_OPTIONS, toFields } from "./publisher.js";
import type { MessageFields, MessageOptions, Publishable, PublishOptions, Receipt } from "./publisher.js";
import { toRecord } from "./record-batch.js";
import type { BatchRecord } from "./record-batch.js";
import { callOnError } from "./reporting.js";
import type { Delivery } from "./topic-sender.js";

export interface ProducerOptions extends Pick<PublishOptions, "durability"> {
  /** Time that a batch waits for more messages. The default is 5. */
  lingerMs?: number;
  /** Number of pending messages at which `publish` rejects. The default is 100,000. */
  maxPending?: number;
  /** Receives the failure of each message whose promise was ignored. The default logs a sample. */
  onError?: (error: unknown, topic: string) => void;
}

/** The messages of one topic that were published within one linger time. */
interface Batch {
  readonly deliveries: Delivery[];
  onResult(failure?: Failure): void;
}

class PendingMessage implements Delivery {
  readonly record: BatchRecord | undefined;
  readonly receipt: ObservedPromise<Receipt>;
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
    this.#resolve(receipt);
    this.batch.onResult();
  }

  reject(error: unknown): void {
    this.receipt.suppressUnhandledRejection();
    this.#reject(error);
    this.batch.onResult({ error, receipt: this.receipt });
  }
}

/** Collects messages into batches. The messages of a partition are stored once, in call order. */
export class Producer {
  readonly #dispatcher: Dispatcher;
  readonly #durability: PublishOptions["durability"];
  readonly #lingerMs: number;
  readonly #maxPending: number;
  readonly #openBatches = new Map<string, Batch>();
  readonly #pendingBatches = new Set<Promise<void>>();
  readonly #registry: ProducerRegistry;
  readonly #onError: ProducerOptions["onError"];
  #flushesCount = 0;
  #pendingCount = 0;
  #firstError: unknown;
  #isClosed = false;

  /** @internal */
  constructor(dispatcher: Dispatcher, options: ProducerOptions, registry: ProducerRegistry) {
    warnUnknownOptions("producer", options, ["durability", "lingerMs", "maxPending", "onError"]);
    checkCallback("onError", options.onError);
    this.#dispatcher = dispatcher;
    this.#durability = options.durability;
    this.#lingerMs = checkRange("lingerMs", options.lingerMs ?? 5, 0);
    this.#maxPending = checkRange("maxPending", options.maxPending ?? 100_000, 1);
    this.#onError = options.onError;
    this.#registry = registry;
  }

  /**
   * Buffers a message. The promise may be ignored, because `flush` and `close` report a failure.
   *
   * @throws At the call, if the message is invalid or the producer is closed or full.
   */
  publish(topic: string, message: Publishable, options?: MessageOptions): Promise<Receipt> {
    warnUnknownOptions("publish", options, MESSAGE_OPTIONS);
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
    batch.deliveries.push(pending);
    this.#pendingCount++;
    return pending.receipt;
  }

  /** Waits for the earlier messages. Rejects with the first failure since the last flush. */
  async flush(): Promise<void> {
    this.#flushesCount++;
    await Promise.all(this.#pendingBatches);
    this.#flushesCount--;
    const error = this.#firstError;
    this.#firstError = undefined;
    if (error === undefined) return;
    this.#registry.clearIgnored(this);
    throw error;
  }

  /** Flushes, and rejects further messages. */
  close(): Promise<void> {
    this.#isClosed = true;
    return this.flush();
  }

  #onFailure(topic: string, failure: Failure): void {
    this.#firstError ??= failure.error;
    if (failure.receipt.isObserved) return;
    if (this.#onError) callOnError(() => this.#onError!(failure.error, topic));
    else if (!this.#flushesCount) this.#registry.addIgnored(this, topic, failure);
  }

  #openBatch(topic: string): Batch {
    let remaining: number;
    let complete: () => void;
    const done = new Promise<void>((resolve) => (complete = resolve));
    const batch: Batch = {
      deliveries: [],
      onResult: (failure) => {
        if (failure) this.#onFailure(topic, failure);
        this.#pendingCount--;
        if (--remaining) return;
        this.#pendingBatches.delete(done);
        if (!this.#pendingCount) this.#registry.busy.delete(this);
        complete();
      },
    };
    this.#openBatches.set(topic, batch);
    this.#pendingBatches.add(done);
    this.#registry.busy.add(this);
    setTimeout(() => {
      this.#openBatches.delete(topic);
      remaining = batch.deliveries.length;
      this.#dispatcher.submit(topic, this.#durability, batch.deliveries.splice(0));
    }, this.#lingerMs);
    return batch;
  }
}
