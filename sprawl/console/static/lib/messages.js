// Reads pages of messages. Reading never leases or acknowledges them.
import { get, request, topicPath } from "./api.js";
import { base64Of, parseKey } from "./notation.js";

export const PAGE_SIZE = 50;
const REQUESTS_MAX = 50;
const NEWEST_BYTES_MAX = 8 << 20;
const KEY_ESCAPED_MAX = 4096;
const ENVELOPE_MAGIC = "\xffSPRAWLE";

export const isEncrypted = ({ base64 = "" }) => atob(base64.slice(0, 12)).startsWith(ENVELOPE_MAGIC);

const urlSafe = (base64) => base64.replaceAll("+", "-").replaceAll("/", "_");

/** Select a key as tables show it. Base64 also keeps a long key within the request line limit. */
export function keyFilter(typed = "") {
  const { key, key_base64 } = parseKey(typed);
  if (typed && key === "") throw new Error("The key is empty");
  if (!key_base64 && encodeURIComponent(key).length <= KEY_ESCAPED_MAX) return { key };
  return { key_base64: urlSafe(key_base64 ?? base64Of(key)) };
}

/** Read one response. A cursor goes in a header, because it can exceed the request line limit. */
export function read(topic, { from, key, ...rest }, signal) {
  const query = { ...rest, ...keyFilter(key) };
  const position = from.startsWith("cursor:")
    ? { query, headers: { "Last-Event-ID": from.slice("cursor:".length) } }
    : { query: { ...query, from } };
  return request("GET", `${topicPath(topic)}/messages`, { ...position, signal });
}

/** Call `load({from, limit})` until a page is full. `next` is the following page's `from`. */
export async function fillPage(load, from, size = PAGE_SIZE) {
  const page = { messages: [], gaps: [], next: from };
  for (let sent = 0; sent < REQUESTS_MAX && page.next && page.messages.length < size; sent++) {
    const response = await load({ from: page.next, limit: size - page.messages.length });
    page.messages.push(...response.messages);
    page.gaps.push(...(response.gaps ?? []));
    page.next = response.up_to_date ? null : `cursor:${response.cursor}`;
  }
  return page;
}

/** Drop the messages that a purge or retention has removed from `topic` since they were read. */
export const retainedIn = (topic, messages) =>
  messages.filter(({ partition, offset }) => offset >= (topic.partitions[partition]?.low_offset ?? 0));

export function newestFirst(a, b) {
  return Date.parse(b.timestamp) - Date.parse(a.timestamp) || (b.offset > a.offset ? 1 : -1);
}

/**
 * Order messages by time, but keep the order within each partition. A producer sets the timestamps, so a
 * new message can have an old one.
 */
export function lastWrittenFirst(messages) {
  const latestMs = new Map();
  const rows = messages.toSorted((a, b) => (a.offset > b.offset ? 1 : -1)).map((message) => {
    const ms = Math.max(Date.parse(message.timestamp), latestMs.get(message.partition) ?? -Infinity);
    latestMs.set(message.partition, ms);
    return { message, ms };
  });
  return rows.reverse().sort((a, b) => b.ms - a.ms).map(({ message }) => message);
}

/** Return the offset after the last message in a range, or null. No message may follow the range. */
async function findEnd(readFrom, low, high) {
  let end = null;
  // Step back ever further until a read returns messages, then bisect.
  for (let step = 256n; low < high; step *= 16n) {
    const offset = end === null ? high - step : (low + high) / 2n;
    const { messages, next } = await readFrom(offset);
    if (messages.length) {
      low = end = BigInt(messages.at(-1).offset) + 1n;
      if (!next) break;
    } else {
      high = offset;
    }
  }
  return end;
}

async function readEnd(topic, { partition, low_offset, high_offset, last_stable_offset, tiers }, size, signal) {
  const load = (query) => read(topic, { ...query, partition }, signal);
  const readFrom = (offset) => fillPage(load, offset > low_offset ? `offset:${offset}` : "earliest", size);
  const offset = BigInt(last_stable_offset ?? high_offset) - BigInt(size);
  try {
    const page = await readFrom(offset);
    if (page.messages.length || !Object.values(tiers).some((tier) => tier?.messages > 0)) return page;
    // The partition ends with aborted or expired records, or with a mirror's offset gap.
    const end = await findEnd(readFrom, BigInt(low_offset), offset);
    if (end === null) return page;
    const earlier = await readFrom(end - BigInt(size));
    return { ...earlier, gaps: earlier.gaps.length ? earlier.gaps : page.gaps };
  } catch (error) {
    // Retention may have passed the offset in the meantime.
    if (error.status === 410) return fillPage(load, "earliest", size);
    throw error;
  }
}

/** Read the newest messages of a topic, or of one partition. Large messages shorten the page. */
export async function readNewest(name, partition, signal) {
  const topic = await get(topicPath(name), { leader_of: partition }, signal);
  // The newest N messages are in the N most recently written partitions.
  const partitions = topic.partitions
    .filter((one) => one.high_offset > one.low_offset)
    .filter((one) => !partition || one.partition === Number(partition))
    .sort((a, b) => new Date(b.newest) - new Date(a.newest))
    .slice(0, PAGE_SIZE);
  const rowBytes = (partitions.length * Number(topic.bytes)) / Math.max(1, Number(topic.messages));
  const size = Math.min(PAGE_SIZE, Math.ceil(NEWEST_BYTES_MAX / rowBytes));
  const pages = await Promise.all(partitions.map((one) => readEnd(name, one, size, signal)));
  return {
    messages: lastWrittenFirst(pages.flatMap((page) => page.messages)).slice(0, size),
    gaps: pages.flatMap((page) => page.gaps),
  };
}

/** Separate a dead letter's reason from the traceback that a worker may have appended. */
export function splitReason({ headers }) {
  const text = headers?.["dead-letter-reason"];
  const [reason, traceback] = typeof text === "string" ? text.split(/\n\nTraceback:\n(.*)/s) : [text];
  return { reason, traceback };
}
