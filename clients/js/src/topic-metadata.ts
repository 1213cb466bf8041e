import { segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { SprawlError } from "./errors.js";
import { PARTITIONERS } from "./partitioner.js";
import type { Partitioner } from "./partitioner.js";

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
 * Fetches a topic's metadata. Returns undefined if only a node can choose the partitions: the
 * request is rejected, for example by a gateway, or the partitioner is unknown.
 */
export async function fetchMetadata(caller: Caller, topic: string): Promise<TopicMetadata | undefined> {
  try {
    // With leader_of, the node does not collect offsets from the other partitions' leaders.
    const path = `/v1/topics/${segment(topic, "topic name")}?leader_of=0`;
    const details = await caller.call<TopicDetails | undefined>("GET", path);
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
