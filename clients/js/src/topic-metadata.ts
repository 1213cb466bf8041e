import { segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { Condition } from "./condition.js";
import { isUnavailable, SprawlError } from "./errors.js";
import { PARTITIONERS } from "./partitioner.js";
import type { Partitioner } from "./partitioner.js";

const REFRESH_TIMEOUT_MS = 2_000;
// A slower refresh continues in the background, if the cached metadata has not expired.
const REFRESH_WAIT_MS = 250;
const REFRESH_BACKOFF_MS = 5_000;
const REFRESH_INTERVAL_MS = 1_000;
// The metadata of a large topic costs more to fetch.
const REFRESH_INTERVAL_MS_PER_PARTITION = 5;
// Subscriptions keep key order only if producers use added partitions within 40 s.
const AGE_MS_MAX = 30_000;

/** What a producer needs to choose partitions. */
export interface TopicMetadata {
  /** Undefined if the topic does not exist yet. */
  topicId?: string;
  partitionsCount: number;
  partitioner: Partitioner;
}

interface TopicDetails {
  topic_id: string;
  config?: { partitions: number; partitioner?: string };
}

/**
 * Caches a topic's metadata.
 *
 * It is refreshed after about a second, or six for 1,024 partitions, and at once after a change
 * through the same client's `call`. While a refresh fails, metadata up to 30 s old stays in use. The
 * right to publish allows the request.
 */
export class MetadataCache {
  #metadata: TopicMetadata | undefined;
  #refreshAtMs = 0;
  #expiryMs = 0;
  #generation = 0;
  #isRefreshing = false;
  readonly #refreshed = new Condition();

  constructor(
    readonly caller: Caller,
    readonly topic: string,
  ) {}

  get topicId(): string | undefined {
    return this.#metadata?.topicId;
  }

  /** Returns recent metadata, or undefined if a node has to choose the partitions. */
  async get(): Promise<TopicMetadata | undefined> {
    if (!this.#isRefreshing && performance.now() >= this.#refreshAtMs) {
      void this.#refresh();
      await this.#refreshed.waitFor(() => !this.#isRefreshing, REFRESH_WAIT_MS);
    }
    if (this.#isExpired) await this.#refreshed.waitFor(() => !this.#isRefreshing);
    return this.#isExpired ? undefined : this.#metadata;
  }

  get #isExpired(): boolean {
    return performance.now() >= this.#expiryMs;
  }

  invalidate(): void {
    this.#refreshAtMs = this.#expiryMs = 0;
    this.#generation++;
  }

  async #refresh(): Promise<void> {
    this.#isRefreshing = true;
    try {
      // An invalidation during the request needs another one.
      let generation: number;
      do {
        generation = this.#generation;
        const startMs = performance.now();
        const metadata = await this.#fetch();
        if (generation === this.#generation) this.#store(metadata, startMs);
      } while (generation !== this.#generation);
    } catch {
      // If the error also affects publishes, they report it.
      this.#refreshAtMs = performance.now() + REFRESH_BACKOFF_MS;
    }
    this.#isRefreshing = false;
    this.#refreshed.notify();
  }

  /** Asks the leader of partition 0, which learns of changes first, and then that of another one. */
  async #fetch(): Promise<TopicMetadata | undefined> {
    try {
      return await fetchMetadata(this.caller, this.topic, 0);
    } catch (error) {
      const othersCount = (this.#metadata?.partitionsCount ?? 2) - 1;
      if (!othersCount || !isUnavailable(error)) throw error;
      return fetchMetadata(this.caller, this.topic, 1 + Math.floor(Math.random() * othersCount));
    }
  }

  #store(metadata: TopicMetadata | undefined, startMs: number): void {
    this.#metadata = metadata;
    const extraMs = (this.#metadata?.partitionsCount ?? 0) * REFRESH_INTERVAL_MS_PER_PARTITION;
    this.#refreshAtMs = performance.now() + REFRESH_INTERVAL_MS + extraMs;
    this.#expiryMs = startMs + AGE_MS_MAX;
  }
}

/**
 * Fetches a topic's metadata. Returns undefined if only a node can choose the partitions: the
 * request is rejected, for example by a gateway, or the partitioner is unknown.
 */
async function fetchMetadata(caller: Caller, topic: string, leaderOf: number): Promise<TopicMetadata | undefined> {
  try {
    // With leader_of, the node does not collect offsets from the other partitions' leaders.
    const path = `/v1/topics/${segment(topic, "topic name")}?leader_of=${leaderOf}`;
    const timeoutMs = Math.min(caller.timeoutMs, REFRESH_TIMEOUT_MS);
    const details = await caller.call<TopicDetails | undefined>("GET", path, { timeoutMs });
    const partitioner = PARTITIONERS.get(details?.config?.partitioner ?? "xxh3");
    if (!details?.config || !partitioner) return undefined;
    return { topicId: details.topic_id, partitionsCount: details.config.partitions, partitioner };
  } catch (error) {
    if (!(error instanceof SprawlError)) throw error;
    // The first publish creates the topic with one partition.
    if (error.code === "topic_not_found") {
      if (leaderOf) throw error;
      return { partitionsCount: 1, partitioner: () => 0 };
    }
    if (!error.retryable && error.code !== "unauthenticated") return undefined;
    throw error;
  }
}
