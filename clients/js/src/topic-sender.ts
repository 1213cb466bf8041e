import { Condition } from "./condition.js";
import { isUnavailable, SprawlError } from "./errors.js";
import type { KeyBudget } from "./key-budget.js";
import { countWithin, needsSequence, PartitionQueue } from "./partition-queue.js";
import type { Delivery, Queued, QueueOwner } from "./partition-queue.js";
import { PartitionSender } from "./partition-sender.js";
import { xxh3Partitioner } from "./partitioner.js";
import { BATCH_LENGTH_MAX, BATCH_MESSAGES_MAX } from "./publisher.js";
import type { Publisher, PublishOptions, Result } from "./publisher.js";
import { MetadataCache } from "./topic-metadata.js";
import type { TopicMetadata } from "./topic-metadata.js";

// A request that retries an unavailable partition does not count.
const REQUESTS_IN_FLIGHT_MAX = 16;
// Partitions are sparse if their batches would average fewer messages than this.
const SPARSE_BATCH_MESSAGES = 4;
// Leaves room for base64 and field names, so that a combined batch is one request.
const COMBINED_BYTES_MAX = BATCH_LENGTH_MAX / 2;
// Number of generated keys that are tried to find one for an available partition.
const GENERATED_KEY_TRIES_MAX = 16;

/**
 * Routes the messages of one topic to partition queues, which send independently of each other.
 *
 * If the partitioning changes, the requests in flight complete before the unsent messages are
 * routed again. A key thus keeps its order when it moves to another partition.
 *
 * Each partition has one batch in flight, and a topic up to 16. If a topic is deleted or recreated
 * with fewer partitions, the messages for the missing ones are rerouted.
 */
export class TopicSender implements QueueOwner {
  readonly #partitions = new Map<number, PartitionQueue>();
  // The partitions that have unsent messages and are not busy, in the order of their turns.
  readonly #ready = new Set<PartitionQueue>();
  readonly #metadata: MetadataCache;
  readonly #changed = new Condition();
  // The metadata by which the messages in the partition queues were routed.
  #routing: TopicMetadata | undefined;
  #unrouted: Queued[] = [];
  #nextPosition = 0;
  #nextPartition = Math.floor(Math.random() * 2 ** 30);
  #requestsCount = 0;
  #retryingCount = 0;
  #isRunning = false;
  /** A binary batch cannot replace jobs, so the topic then uses one JSON request at a time. */
  #hasReplacements = false;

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

  get usesJsonForQuota(): boolean {
    return this.publisher.caller.isThrottled && this.keyBudget.throttled.isWithinLimit;
  }

  enqueue(deliveries: Delivery[]): void {
    for (const delivery of deliveries) this.#unrouted.push({ delivery, position: this.#nextPosition++ });
    this.#hasReplacements ||= deliveries.some(({ fields }) => fields.replacement);
    if (this.#isRunning) this.#changed.notify();
    else void this.#run();
  }

  invalidateMetadata(): void {
    this.#metadata.invalidate();
  }

  observeTopicId(topicId: string): void {
    if (topicId !== this.#metadata.topicId) this.invalidateMetadata();
  }

  async sendJson(batch: Queued[], reportRetry?: (error: SprawlError) => void): Promise<number> {
    const { publisher, topic, durability } = this;
    const settle = (result: Result, index: number) => {
      if (result instanceof SprawlError) batch[index]!.delivery.reject(result);
      else batch[index]!.delivery.resolve(result);
    };
    const onRetry = (error: SprawlError, results: Map<number, Result>) => {
      results.forEach(settle);
      reportRetry?.(error);
    };
    try {
      const messages = batch.map(({ delivery, generatedKey }) => publisher.encode(delivery.fields, generatedKey));
      const results = await publisher.publish(topic, messages, { durability }, { onRetry });
      results.forEach(settle);
      return results.filter((result) => !(result instanceof SprawlError)).length;
    } catch (error) {
      for (const { delivery } of batch) delivery.reject(error);
      return 0;
    }
  }

  get #mayStartRequest(): boolean {
    return this.#requestsCount - this.#retryingCount < REQUESTS_IN_FLIGHT_MAX;
  }

  get #hasUnsent(): boolean {
    return this.#unrouted.length > 0 || this.#ready.size > 0;
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    while (this.#hasUnsent || this.#requestsCount) {
      if (this.#hasUnsent && this.#mayStartRequest) await this.#startRequests();
      else await this.#changed.waitFor(() => (this.#hasUnsent && this.#mayStartRequest) || !this.#requestsCount);
    }
    this.#isRunning = false;
  }

  async #startRequests(): Promise<void> {
    const canSendBinary = this.publisher.caller.transport.sendBinary && !this.usesJsonForQuota;
    const known = canSendBinary ? await this.#metadata.get() : undefined;
    const metadata = this.#hasReplacements ? undefined : known;
    if (this.#routing && !(metadata && hasSamePartitioning(metadata, this.#routing))) {
      return this.#discardRouting();
    }
    // The messages of aborted producers are dropped.
    const messages = this.#unrouted.filter(({ delivery }) => !delivery.isSettled);
    if (!metadata) {
      this.#unrouted = messages.slice(BATCH_MESSAGES_MAX);
      return void (await this.sendJson(messages.slice(0, BATCH_MESSAGES_MAX)));
    }
    this.#unrouted = [];
    this.#routing = metadata;
    const invalid = messages.filter(({ delivery }) => !delivery.record);
    if (invalid.length) this.#startRequest(new Map(), (onRetry) => this.sendJson(invalid, onRetry));
    this.#route(messages.filter(({ delivery }) => delivery.record), metadata);
    this.#combineSparsePartitions();
    for (const partition of this.#ready) {
      if (!this.#mayStartRequest) break;
      this.#startRequest(new Map([[partition, undefined]]), (onRetry) => partition.sendBatch(onRetry));
    }
  }

  /** Waits for the requests in flight, and takes the unsent messages back from the partitions. */
  async #discardRouting(): Promise<void> {
    await this.#changed.waitFor(() => !this.#requestsCount);
    const unsent = [...this.#ready].flatMap((partition) => partition.messages.splice(0));
    this.#unrouted = unsent.sort(byPosition).concat(this.#unrouted);
    this.#ready.clear();
    this.#routing = undefined;
  }

  #partition(number: number): PartitionQueue {
    let partition = this.#partitions.get(number);
    if (!partition) {
      const sender = new PartitionSender(this.publisher.caller, this.topic, number, this.durability);
      this.#partitions.set(number, (partition = new PartitionQueue(this, sender)));
    }
    return partition;
  }

  /** Partitions by key as a node does, and spreads the other messages over the available partitions. */
  #route(messages: Queued[], metadata: TopicMetadata): void {
    const keyless = this.#keylessPartitions(messages.filter(isKeyless).length, metadata.partitionsCount);
    let keylessCount = 0;
    const numbers = messages.map(
      (message) => partitionByKey(message, metadata) ?? keyless[keylessCount++ % keyless.length]!,
    );
    const usesJson = this.#isSparse(messages.length, new Set(numbers).size);
    messages.forEach((message, index) => {
      const needsKey = usesJson && isKeyless(message);
      const partition = this.#partition(needsKey ? this.#generateKey(message, metadata) : numbers[index]!);
      partition.messages.push(message);
      if (!partition.isBusy) this.#ready.add(partition);
    });
  }

  /** Returns the next partitions in round-robin order. Each costs a request, so their number is limited. */
  #keylessPartitions(messagesCount: number, partitionsCount: number): number[] {
    const wantedCount = Math.min(messagesCount, partitionsCount, REQUESTS_IN_FLIGHT_MAX);
    const available: number[] = [];
    for (let tried = 0; tried < partitionsCount && available.length < wantedCount; tried++) {
      const number = this.#nextPartition++ % partitionsCount;
      if (!this.#partitions.get(number)?.isUnavailable) available.push(number);
    }
    // If every partition is used, the next call starts with those that got fewer messages.
    if (wantedCount === partitionsCount) this.#nextPartition += messagesCount;
    return available.length ? available : [this.#nextPartition % partitionsCount];
  }

  /** Gives a keyless message the idempotency key by which a node will route it, and returns its partition. */
  #generateKey(message: Queued, { partitionsCount }: TopicMetadata): number {
    for (let tries = 1; ; tries++) {
      message.generatedKey = this.publisher.generateKey();
      const number = xxh3Partitioner(message.generatedKey, partitionsCount);
      if (tries === GENERATED_KEY_TRIES_MAX || !this.#partitions.get(number)?.isUnavailable) return number;
    }
  }

  #isSparse(messagesCount: number, partitionsCount: number): boolean {
    const isSparse = partitionsCount > 1 && messagesCount < partitionsCount * SPARSE_BATCH_MESSAGES;
    return isSparse && this.keyBudget.sparse.isWithinLimit;
  }

  /** Sends the messages of several partitions in one JSON request, if that costs few or no keys. */
  #combineSparsePartitions(): void {
    if (this.#ready.size < 2 || !this.#mayStartRequest) return;
    const batches = new Map<PartitionQueue, Queued[]>();
    const combined: Queued[] = [];
    for (const partition of this.#ready) {
      const { messages } = partition;
      if (combined.length + messages.length > BATCH_MESSAGES_MAX) break;
      if (partition.isUnavailable || messages.some(isKeyless)) continue;
      batches.set(partition, messages);
      combined.push(...messages);
    }
    if (batches.size < 2 || countWithin(combined, combined.length, COMBINED_BYTES_MAX) < combined.length) return;
    if (combined.some(needsSequence) && !this.#isSparse(combined.length, batches.size)) return;
    for (const partition of batches.keys()) partition.messages = [];
    const unsettled = combined.filter(({ delivery }) => !delivery.isSettled).sort(byPosition);
    this.#startRequest(batches, (onRetry) => this.sendJson(unsettled, onRetry));
  }

  /**
   * Runs a request, and keeps its partitions busy meanwhile. A partition that shares the request is
   * mapped to its messages, and is released as soon as those are settled.
   */
  #startRequest(
    partitions: Map<PartitionQueue, Queued[] | undefined>,
    send: (onRetry: (error: SprawlError) => void) => Promise<unknown>,
  ): void {
    let isRetrying = false;
    const release = (partition: PartitionQueue) => {
      partitions.delete(partition);
      partition.isBusy = false;
      if (partition.messages.length) this.#ready.add(partition);
    };
    const onRetry = (error: SprawlError) => {
      for (const [partition, messages] of partitions) {
        if (messages?.every(({ delivery }) => delivery.isSettled)) release(partition);
        else if (isUnavailable(error)) partition.markUnavailable();
      }
      if (!isRetrying && isUnavailable(error)) {
        isRetrying = true;
        this.#retryingCount++;
      }
      this.#changed.notify();
    };
    for (const partition of partitions.keys()) {
      this.#ready.delete(partition);
      if (!partition.isUnavailable) partition.markAvailable();
      partition.isBusy = true;
    }
    this.#requestsCount++;
    void send(onRetry).finally(() => {
      for (const partition of partitions.keys()) release(partition);
      this.#requestsCount--;
      if (isRetrying) this.#retryingCount--;
      this.#changed.notify();
    });
  }
}

/** Returns the partition that a node chooses for a message, or undefined if any will do. */
function partitionByKey({ delivery, generatedKey }: Queued, metadata: TopicMetadata): number | undefined {
  const { partitionsCount, partitioner } = metadata;
  if (partitionsCount === 1) return 0;
  const { key, idempotencyKey = generatedKey } = delivery.fields;
  if (typeof key === "string") return partitioner(key, partitionsCount);
  return typeof idempotencyKey === "string" ? xxh3Partitioner(idempotencyKey, partitionsCount) : undefined;
}

function isKeyless({ delivery: { fields }, generatedKey }: Queued): boolean {
  return typeof fields.key !== "string" && typeof (fields.idempotencyKey ?? generatedKey) !== "string";
}

function hasSamePartitioning(a: TopicMetadata, b: TopicMetadata): boolean {
  return a.partitionsCount === b.partitionsCount && (a.partitionsCount === 1 || a.partitioner === b.partitioner);
}

function byPosition(a: Queued, b: Queued): number {
  return a.position - b.position;
}
