/** Edits cursors. `native/core/src/cursor.rs` defines the format. */
import { fromBase64, toBase64 } from "./message.js";
import type { WireMessage } from "./message.js";
import { xxh3 } from "./xxh3.js";

const PLAIN_FORMAT = 1;
const ENTRY_BYTES = 22;
const PARTITION_POSITION = 8;
const OFFSET_POSITION = 14;
const CHECKSUM_BYTES = 4;
const TOPIC_ID_LENGTH = 13;
const BASE32 = "abcdefghijklmnopqrstuvwxyz234567";

/**
 * Moves the cursor of a response back to before its `unread` messages. Returns undefined if the
 * cursor lacks one of their partitions, or has the packed format of more than 64 partitions.
 */
export function rewindCursor(cursor: string, unread: WireMessage[]): string | undefined {
  if (fromBase64Url(cursor.slice(0, 4))[0] !== PLAIN_FORMAT) return undefined;
  const firstOffsets = new Map<string, number>();
  for (const { id, partition, offset } of unread) {
    const key = id.slice(0, TOPIC_ID_LENGTH) + partition;
    if (!firstOffsets.has(key)) firstOffsets.set(key, offset);
  }
  const bytes = fromBase64Url(cursor);
  const view = new DataView(bytes.buffer);
  const end = bytes.length - CHECKSUM_BYTES;
  for (let at = 1; at < end && firstOffsets.size; at += ENTRY_BYTES) {
    const key = formatTopicId(view.getBigUint64(at, true)) + view.getUint16(at + PARTITION_POSITION, true);
    const offset = firstOffsets.get(key);
    if (offset !== undefined) view.setBigUint64(at + OFFSET_POSITION, BigInt(offset), true);
    firstOffsets.delete(key);
  }
  if (firstOffsets.size) return undefined;
  view.setUint32(end, Number(BigInt.asUintN(32, xxh3(view, end))), true);
  return toBase64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

function fromBase64Url(text: string): Uint8Array {
  return fromBase64(text.replaceAll("-", "+").replaceAll("_", "/"));
}

/** Formats a topic id as in a message id: 64 bits and one bit of padding, in base32. */
function formatTopicId(id: bigint): string {
  const digits = (id << 1n).toString(32).padStart(TOPIC_ID_LENGTH, "0");
  return Array.from(digits, (digit) => BASE32[parseInt(digit, 32)]).join("");
}
