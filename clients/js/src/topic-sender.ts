import { hasCode, isRequestQuotaError, SprawlError } from "./errors.js";
import type { KeyBudget } from "./key-budget.js";
import { PartitionSender } from "./partition-sender.js";
import { xxh3Partitioner } from "./partitioner.js";
import { BATCH_LENGTH_MAX, BATCH_MESSAGES_MAX } from "./publisher.js";
import type { MessageFields, Publisher, PublishOptions, Receipt } from "./publisher.js";
import type { BatchRecord } from "./record-batch.js";
import { MetadataCache } from "./topic-metadata.js";
import type { TopicMetadata } from "./topic-metadata.js";

/** A message that waits for its result. The sender calls one of the two methods, once. */
export interface Delivery {
  readonly fields: MessageFields;
  /** Undefined if the message is invalid. */
  readonly record: BatchRecord | undefined;
  /** True before the sender has a result if the producer has given the message up. */
  readonly isSettled: boolean;
  resolve(receipt: Receipt): void;
  reject(error: unknown): void;
}

const REQUESTS_IN_FLIGHT_MAX = 16;
const ROUND_BYTES_MAX = 16 * BATCH_LENGTH_MAX;
// Bounds the time for which batches are started with the same metadata.
const ROUND_MS_MAX = 5_000;
// A round is sparse if its batches would average fewer messages than this.
const SPARSE_BATCH_MESSAGES = 4;
// Errors with which a node rejects a whole batch because of a single record.
const RECORD_ERRORS = ["invalid_batch", "too_large", "idempotency_conflict", "not_available"];

/** Ends the retries of a binary batch. */
class ResendAsJson extends Error {}

/**
 * Sends the queued messages of one topic in rounds. A round divides the oldest messages among the
 * partitions, and ends before the next starts. A key thus keeps its order if its partition changes.
 */
export class TopicSender {
  readonly #partitions: PartitionSender[] = [];
  readonly #rerouted = new WeakSet<Delivery>();
  // The reduced batch size of each partition whose bisection continues in the next round.
  readonly #batchLimits = new Map<number, number>();
  readonly #metadata: MetadataCache;
  #queue: Delivery[] = [];
  #nextPartition = Math.floor(Math.random() * 2 ** 30);
  #isRunning = false;

  constructor(
    readonly publisher: Publisher,
    readonly topic: string,
    readonly durability: PublishOptions["durability"],
    readonly keyBudget: KeyBudget,
  ) {
    this.#metadata = new MetadataCache(publisher.caller, topic);
  }

  get isIdle(): boolean {
    return !this.#isRunning;
  }

  enqueue(deliveries: Delivery[]): void {
    for (const delivery of deliveries) this.#queue.push(delivery);
    if (!this.#isRunning) void this.#run();
  }

  invalidateMetadata(): void {
    this.#metadata.invalidate();
  }

  get #usesJsonForQuota(): boolean {
    return this.publisher.caller.isThrottled && this.keyBudget.throttled.isWithinLimit;
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    while (this.#queue.length) await this.#sendRound();
    this.#isRunning = false;
  }

  /** Removes the messages of aborted producers, and returns the number of the others. */
  #dropSettled(): number {
    this.#queue = this.#queue.filter(({ isSettled }) => !isSettled);
    return this.#queue.length;
  }

  async #sendRound(): Promise<void> {
    const oldest = this.#queue.slice(0, BATCH_MESSAGES_MAX);
    const canSendBinary = this.publisher.caller.transport.sendBinary && !this.#usesJsonForQuota;
    const metadata = canSendBinary && oldest.some(needsSequence) && (await this.#metadata.get());
    if (!this.#dropSettled()) return;
    if (!metadata) return void (await this.#sendJson(this.#queue.splice(0, oldest.length)));

    const countMax = metadata.partitionsCount * BATCH_MESSAGES_MAX;
    const round = this.#queue.splice(0, countWithin(this.#queue, countMax, ROUND_BYTES_MAX));
    const valid = round.filter(({ record }) => record);
    const groups = this.#groupByPartition(valid, metadata);
    const isSparse = groups.size > 1 && valid.length < groups.size * SPARSE_BATCH_MESSAGES;
    if (isSparse && this.keyBudget.sparse.isWithinLimit) return void (await this.#sendJson(round));

    const waiting = [...groups];
    const deadlineMs = performance.now() + ROUND_MS_MAX;
    const sendWaiting = async () => {
      for (let next; (next = waiting.shift()); ) await this.#sendToPartition(...next, deadlineMs);
    };
    const length = Math.min(waiting.length, REQUESTS_IN_FLIGHT_MAX);
    const invalid = round.filter(({ record }) => !record);
    await Promise.all([...Array.from({ length }, sendWaiting), this.#sendJson(invalid)]);
    const unsent = new Set([...groups.values()].flat());
    if (unsent.size) this.#queue = round.filter((one) => unsent.has(one)).concat(this.#queue);
  }

  /** Partitions by key as a node does, and spreads the other messages round-robin. */
  #groupByPartition(deliveries: Delivery[], metadata: TopicMetadata): Map<number, Delivery[]> {
    const { partitionsCount, partitioner } = metadata;
    if (partitionsCount === 1) return new Map([[0, deliveries]]);
    const groups = new Map<number, Delivery[]>();
    // Each partition costs a request, so the keyless messages of a round use a limited number.
    const spread = Math.min(partitionsCount, REQUESTS_IN_FLIGHT_MAX);
    let keylessCount = 0;
    for (const delivery of deliveries) {
      const { key, idempotencyKey } = delivery.fields;
      let partition: number;
      if (typeof key === "string") {
        partition = partitioner(key, partitionsCount);
      } else if (typeof idempotencyKey === "string") {
        partition = xxh3Partitioner(idempotencyKey, partitionsCount);
      } else {
        partition = (this.#nextPartition + (keylessCount++ % spread)) % partitionsCount;
      }
      if (!groups.has(partition)) groups.set(partition, []);
      groups.get(partition)!.push(delivery);
    }
    this.#nextPartition += spread < partitionsCount ? Math.min(keylessCount, spread) : keylessCount;
    return groups;
  }

  /**
   * Sends messages in order, and bisects a rejected batch so that only the offending message fails.
   * The messages that remain in `queue` are not stored, and belong in the next round.
   */
  async #sendToPartition(partition: number, queue: Delivery[], deadlineMs: number): Promise<void> {
    let countMax = this.#batchLimits.get(partition) ?? BATCH_MESSAGES_MAX;
    let rejectedInARow = 0;
    while (queue.length && performance.now() < deadlineMs && !this.#usesJsonForQuota) {
      const batch = queue.splice(0, countWithin(queue, countMax, BATCH_LENGTH_MAX));
      try {
        await (batch.some(needsSequence) ? this.#sendBinary(partition, batch) : this.#sendJson(batch));
        countMax = Math.min(2 * countMax, BATCH_MESSAGES_MAX);
        rejectedInARow = 0;
      } catch (error) {
        if (hasCode(error, "invalid_parameter") && !this.#rerouted.has(batch[0]!)) {
          // The partition no longer exists, because its topic was deleted.
          queue.unshift(...batch);
          for (const delivery of queue) this.#rerouted.add(delivery);
          this.invalidateMetadata();
          break;
        } else if (error instanceof ResendAsJson || this.#shouldResendAsJson(error)) {
          queue.unshift(...batch);
        } else if (!(error instanceof SprawlError && RECORD_ERRORS.includes(error.code))) {
          rejectAll(batch, error);
        } else if (batch.length > 1) {
          queue.unshift(...batch);
          countMax = Math.ceil(batch.length / 2);
        } else {
          // JSON gives each message its own error. The request doubles while all are rejected.
          const suspects = batch.concat(queue.splice(0, Math.max(rejectedInARow - 1, 0)));
          const storedCount = await this.#sendJson(suspects);
          rejectedInARow = storedCount ? 0 : rejectedInARow + suspects.length;
        }
      }
    }
    if (queue.length) this.#batchLimits.set(partition, countMax);
    else this.#batchLimits.delete(partition);
  }

  #shouldResendAsJson(error: unknown): boolean {
    // A batch that may be stored must keep its sequence.
    return isRequestQuotaError(error) && error.outcome === "none" && this.#usesJsonForQuota;
  }

  async #sendBinary(partition: number, batch: Delivery[]): Promise<void> {
    const { publisher, topic, durability } = this;
    this.#partitions[partition] ??= new PartitionSender(publisher.caller, topic, partition, durability);
    const onRetry = (error: SprawlError) => {
      if (this.#shouldResendAsJson(error)) throw new ResendAsJson();
    };
    const records = batch.map(({ record }) => record!);
    const receipts = await this.#partitions[partition].send(records, { onRetry });
    const [topicId] = receipts[0]!.id.split("-");
    if (topicId !== this.#metadata.topicId) this.invalidateMetadata();
    receipts.forEach((receipt, index) => batch[index]!.resolve(receipt));
  }

  /** Sends messages as `Client.publishBatch` does, and returns how many were acknowledged. */
  async #sendJson(batch: Delivery[]): Promise<number> {
    const { publisher, topic, durability } = this;
    try {
      const messages = batch.map(({ fields }) => publisher.encode(fields));
      const results = await publisher.publish(topic, messages, { durability });
      results.forEach((result, index) => {
        if (result instanceof SprawlError) batch[index]!.reject(result);
        else batch[index]!.resolve(result);
      });
      return results.filter((result) => !(result instanceof SprawlError)).length;
    } catch (error) {
      rejectAll(batch, error);
      return 0;
    }
  }
}

/**
 * Returns whether a message relies on a sequence for deduplication. A batch without such a message
 * is sent as JSON, because only that response has the original offset of each duplicate.
 */
function needsSequence({ fields }: Delivery): boolean {
  return fields.idempotencyKey === undefined;
}

/** Returns how many of the oldest messages fit the limits. The first one always fits. */
function countWithin(queue: Delivery[], countMax: number, bytesMax: number): number {
  let count = 0;
  for (let bytes = 0; count < Math.min(queue.length, countMax); count++) {
    bytes += queue[count]!.record?.size ?? 0;
    if (count && bytes > bytesMax) break;
  }
  return count;
}

function rejectAll(deliveries: Delivery[], error: unknown): void {
  for (const delivery of deliveries) delivery.reject(error);
}
