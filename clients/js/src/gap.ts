/** Splits a page at its gaps (ranges of lost offsets), like `sprawl/client/gap.py`. */
import { firstOffsets, moveCursor, partitionKey, positionsOf } from "./cursor.js";
import { SprawlError } from "./errors.js";
import type { WireMessage } from "./message.js";

export interface Page {
  messages: WireMessage[];
  cursor: string;
  up_to_date: boolean;
  gaps?: { partition: number; from: number; to: number; reason: string }[];
  /** Set by `truncateAtGaps`, and thrown after the messages. */
  error?: SprawlError;
}

/**
 * Returns the part of a page before the first gap of each partition, with an error whose cursor is
 * after those gaps. The page was read from `startCursor`, which is empty if unknown.
 */
export function truncateAtGaps(topic: string, page: Page, startCursor: string): Page {
  const starts = new Map(positionsOf(startCursor).map(({ key, offset }) => [key, offset]));
  const stops = new Map<string, number>();
  // Gaps do not name their topic, so in a pattern read a gap truncates every topic it could belong to.
  for (const { key, partition, offset: end } of positionsOf(page.cursor)) {
    for (const gap of page.gaps ?? []) {
      if (gap.partition !== partition || gap.from < (starts.get(key) ?? 0) || gap.from >= end) continue;
      stops.set(key, Math.min(gap.from, stops.get(key) ?? Infinity));
    }
  }
  const isBefore = (message: WireMessage) => message.offset < (stops.get(partitionKey(message)) ?? Infinity);
  // Only partitions of the page's cursor have a stop, so it can always be moved.
  const cursor = moveCursor(page.cursor, firstOffsets(page.messages.filter((one) => !isBefore(one))))!;
  const detail = `messages of ${topic} are lost; resume with from=cursor:${cursor}`;
  return {
    messages: page.messages.filter(isBefore),
    cursor: moveCursor(page.cursor, stops)!,
    up_to_date: false,
    error: new SprawlError({ code: "log_damaged", detail, gaps: page.gaps, cursor }),
  };
}
