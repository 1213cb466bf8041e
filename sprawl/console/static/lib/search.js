// @ts-check
// Searches a topic in bounded runs. The node filters by key and header value, and the browser by text.
import { get, topicPath } from "./api.js";
import { headerQuery, headersOf, matchesHeaders, needsBrowser, parseHeaderFilter } from "./headers.js";
import { isEncrypted, newestFirst, read } from "./messages.js";
import { decodeBase64 } from "./notation.js";

/**
 * @import { Gap, Message, RequestError, Topic } from "./types.js"
 *
 * @typedef {{from: string, partition?: string, key?: string, header?: string, text?: string}} Filter
 * @typedef {{partition: number, next: bigint, end: bigint, from?: string, stalls: number}} Range
 * The offsets that remain in a partition. `from` is a start time that is not an offset yet. `stalls`
 * counts the reads that have reached the readable end before `end`, as at an open transaction.
 * @typedef {"running" | "stopped" | "matches" | "limit" | "blocked" | "finished" | "failed"} State
 * A run ends with "matches" when it has found enough, with "limit" when it has read enough, and with
 * "blocked" when the remaining offsets cannot be read yet.
 */

const MATCHES_PER_RUN = 50;
const DOWNLOADED_MESSAGES_MAX = 100_000;
const DOWNLOADED_CHARS_MAX = 64 << 20;
const RUN_MS_MAX = 30_000;
const READ_LIMIT = 1000;
// A message that is being replicated becomes readable by the second read.
const STALLS_MAX = 2;
// Where the cursor of one partition has its next offset; see docs/design/formats.md.
const CURSOR_OFFSET_POSITION = 15;

/**
 * Return the offset at which a read stopped. Only the cursor tells how far a filtered read came.
 * @type {(cursor: string) => bigint}
 */
const nextOffsetOf = (cursor) => new DataView(decodeBase64(cursor).buffer).getBigUint64(CURSOR_OFFSET_POSITION, true);

/** @type {(a: bigint, b: bigint) => bigint} */
const min = (a, b) => (a < b ? a : b);

/** @type {(base64: string) => string} */
const decodeText = (base64) => new TextDecoder().decode(decodeBase64(base64));

/**
 * Return whether the key, a header value or the value contains `text`, which is in lower case.
 * @param {Message} message
 * @param {string} text
 * @returns {boolean}
 */
function containsText(message, text) {
  const { key, key_base64: keyBase64, payload = "", base64 } = message;
  const value = base64 ? decodeText(base64) : payload;
  // Many JSON encoders escape "/" and every character outside ASCII.
  const unescaped = value.replace(/(?:\\(?:u[\da-fA-F]{4}|["\\/bfnrt]))+/g, (escapes) => JSON.parse(`"${escapes}"`));
  const headerValues = headersOf(message).map(([, one]) => (one && typeof one === "object" ? decodeText(one.base64) : one));
  const candidates = [value, unescaped === value ? "" : unescaped, keyBase64 ? decodeText(keyBase64) : key, ...headerValues];
  return candidates.some((one) => one?.toLowerCase().includes(text));
}

/** One search through the messages that exist when it starts. It takes turns among the partitions. */
export class MessageSearch {
  /** @type {Message[]} The matches so far, oldest first. */
  messages = [];
  /** @type {Gap[]} */
  gaps = [];
  /** @type {State} */
  state = "running";
  /** @type {RequestError | null} */
  error = null;
  scannedCount = 0;
  /** The number of values in which the text could not be searched for. */
  encryptedCount = 0;
  /** Whether some offsets have no message, such as those of transaction markers. */
  hasHoles = false;

  /** @type {Range[] | null} */
  #ranges = null;
  #topic;
  #filter;
  #controller = new AbortController();

  /**
   * @param {string} topic
   * @param {Filter} filter
   */
  constructor(topic, filter) {
    this.#topic = topic;
    this.#filter = filter;
  }

  /** The number of offsets to scan in all, or null until it is known. */
  get totalCount() {
    return this.#ranges?.reduce((total, { next, end }) => total + Number(end - next), this.scannedCount) ?? null;
  }

  /** End the current run. `run` continues from the same position. */
  stop() {
    this.#controller.abort();
  }

  /**
   * Scan until a limit of one run is reached, and call `onChange` after every step.
   * @param {() => void} onChange
   */
  async run(onChange) {
    const { signal } = (this.#controller = new AbortController());
    this.state = "running";
    this.error = null;
    onChange();
    try {
      this.state = await this.#scan(signal, onChange);
    } catch (error) {
      this.state = signal.aborted ? "stopped" : "failed";
      if (!signal.aborted) this.error = /** @type {RequestError} */ (error);
    }
    onChange();
  }

  /**
   * @param {AbortSignal} signal
   * @param {() => void} onChange
   * @returns {Promise<State>}
   */
  async #scan(signal, onChange) {
    const ranges = (this.#ranges ??= await this.#loadRanges(signal));
    const wanted = this.messages.length + MATCHES_PER_RUN;
    const deadline = performance.now() + RUN_MS_MAX;
    let [downloaded, chars] = [0, 0];
    for (const range of ranges) range.stalls = 0;
    for (let range; (range = ranges.find(({ stalls }) => stalls < STALLS_MAX));) {
      if (this.messages.length >= wanted) return "matches";
      const hasReadEnough = downloaded >= DOWNLOADED_MESSAGES_MAX || chars >= DOWNLOADED_CHARS_MAX;
      if (hasReadEnough || performance.now() > deadline) return "limit";
      const matchesMax = Math.min(wanted - this.messages.length, Math.ceil(MATCHES_PER_RUN / ranges.length));
      try {
        if (range.from) await this.#resolveStart(range, range.from, signal);
        const messages = range.next < range.end ? await this.#advance(range, matchesMax, signal) : [];
        downloaded += messages.length;
        for (const { payload, base64 } of messages) chars += (payload ?? base64 ?? "").length;
      } catch (error) {
        // Retention has passed the position.
        if (/** @type {RequestError} */ (error).status !== 410 || range.from === "earliest") throw error;
        range.from = "earliest";
      }
      ranges.splice(ranges.indexOf(range), 1);
      if (range.next < range.end) ranges.push(range);
      onChange();
    }
    return ranges.length ? "blocked" : "finished";
  }

  /**
   * @param {AbortSignal} signal
   * @returns {Promise<Range[]>}
   */
  async #loadRanges(signal) {
    const { from, partition: only } = this.#filter;
    /** @type {Topic} */
    const topic = await get(topicPath(this.#topic), {}, signal);
    if (topic.incomplete) throw new Error(topic.incomplete);
    const offsetsCount = topic.partitions.reduce((total, one) => total + BigInt(one.high_offset) - BigInt(one.low_offset), 0n);
    this.hasHoles = offsetsCount > topic.messages;
    return topic.partitions
      .filter(({ partition }) => !only || partition === Number(only))
      .map(({ partition, low_offset, high_offset }) => ({
        partition,
        next: BigInt(low_offset),
        end: BigInt(high_offset),
        from: ["earliest", "newest"].includes(from) ? undefined : from,
        stalls: 0,
      }))
      .filter(({ next, end }) => next < end);
  }

  /**
   * @param {Range} range
   * @param {string} from
   * @param {AbortSignal} signal
   */
  async #resolveStart(range, from, signal) {
    const query = { from, key: undefined, partition: range.partition, limit: 1, wait: 0 };
    const page = await read(this.#topic, query, signal);
    range.next = min(range.end, page.messages.length ? BigInt(page.messages[0].offset) : nextOffsetOf(page.cursor));
    range.from = undefined;
  }

  /**
   * Read one response, keep up to `matchesMax` matches, and return all messages that it contained.
   * @param {Range} range
   * @param {number} matchesMax
   * @param {AbortSignal} signal
   * @returns {Promise<Message[]>}
   */
  async #advance(range, matchesMax, signal) {
    const { key, header = "" } = this.#filter;
    const text = this.#filter.text?.trim().toLowerCase();
    const headers = parseHeaderFilter(header);
    const query = {
      ...headerQuery(headers),
      from: `offset:${range.next}`,
      key,
      partition: range.partition,
      limit: text || needsBrowser(headers) ? READ_LIMIT : matchesMax,
    };
    /** @type {{messages: Message[], cursor: string, up_to_date: boolean, gaps?: Gap[]}} */
    const page = await read(this.#topic, query, signal);
    const matches = page.messages.filter((message) =>
      message.offset < range.end && matchesHeaders(headers, message) && (!text || containsText(message, text)));
    const firstSurplus = matches[matchesMax];
    const next = firstSurplus ? BigInt(firstSurplus.offset) : min(range.end, nextOffsetOf(page.cursor));
    if (page.up_to_date && !firstSurplus) range.stalls += 1;
    this.messages = [...this.messages, ...matches.slice(0, matchesMax)].sort((a, b) => newestFirst(b, a));
    this.gaps.push(...(page.gaps ?? []).filter((gap) => gap.from < next));
    if (text) this.encryptedCount += page.messages.filter((one) => one.offset < next && isEncrypted(one)).length;
    this.scannedCount += Number(next - range.next);
    range.next = next;
    return page.messages;
  }
}
