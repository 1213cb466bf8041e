import { segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { SprawlError } from "./errors.js";
import { PARTITIONERS } from "./partitioner.js";
import type { Partitioner } from "./partitioner.js";

const REFRESH_TIMEOUT_MS = 2_000;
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

/** Caches a topic's metadata, which is unavailable while partition 0 has no leader. */
export class MetadataCache {
  #metadata: TopicMetadata | undefined;
  #refreshAtMs = 0;
  #expiryMs = 0;
  #generation = 0;

  constructor(
    readonly caller: Caller,
    readonly topic: string,
  ) {}

  get topicId(): string | undefined {
    return this.#metadata?.topicId;
  }

  /** Returns recent metadata, or undefined if a node has to choose the partitions. */
  async get(): Promise<TopicMetadata | undefined> {
    if (performance.now() >= this.#refreshAtMs) await this.#refresh();
    return performance.now() < this.#expiryMs ? this.#metadata : undefined;
  }

  invalidate(): void {
    this.#refreshAtMs = this.#expiryMs = 0;
    this.#generation++;
  }

  async #refresh(): Promise<void> {
    const [generation, startMs] = [this.#generation, performance.now()];
    try {
      this.#metadata = await fetchMetadata(this.caller, this.topic);
    } catch {
      // If the error also affects publishes, they report it.
      this.#refreshAtMs = performance.now() + REFRESH_BACKOFF_MS;
      return;
    }
    // An invalidation during the request remains in effect.
    if (generation !== this.#generation) return;
    const extraMs = (this.#metadata?.partitionsCount ?? 0) * REFRESH_INTERVAL_MS_PER_PARTITION;
    this.#refreshAtMs = performance.now() + REFRESH_INTERVAL_MS + extraMs;
    this.#expiryMs = startMs + AGE_MS_MAX;
  }
}

/**
 * Fetches a topic's metadata. Returns undefined if only a node can choose the partitions: the
 * request is rejected, for example by a gateway, or the partitioner is unknown.
 */
async function fetchMetadata(caller: Caller, topic: string): Promise<TopicMetadata | undefined> {
  try {
    // With leader_of, the node does not collect offsets from the other partitions' leaders.
    const path = `/v1/topics/${segment(topic, "topic name")}?leader_of=0`;
    const timeoutMs = Math.min(caller.timeoutMs, REFRESH_TIMEOUT_MS);
    const details = await caller.call<TopicDetails | undefined>("GET", path, { timeoutMs });
    const partitioner = PARTITIONERS.get(details?.config?.partitioner ?? "xxh3");
    if (!details?.config || !partitioner) return undefined;
    return { topicId: details.topic_id, partitionsCount: details.config.partitions, partitioner };
  } catch (error) {
    if (!(error instanceof SprawlError)) throw error;
    // The first publish creates the topic with one partition.
    if (error.code === "topic_not_found") return { partitionsCount: 1, partitioner: () => 0 };
    if (!error.retryable && error.code !== "unauthenticated") return undefined;
    throw error;
  }
}
