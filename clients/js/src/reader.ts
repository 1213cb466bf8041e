import { OUTAGE_MS_MAX, segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { decryptWire } from "./encrypted-messages.js";
import { checkRange, SprawlError } from "./errors.js";
import { Message } from "./message.js";
import type { WireMessage } from "./message.js";

export interface ReadOptions {
  /** `earliest` (the default), `latest`, `offset:N`, `time:RFC3339`, `-10m` or `cursor:C`. */
  from?: string;
  /** Whether to wait for new messages (the default) instead of stopping at the current end. */
  follow?: boolean;
  /** Stop after this many messages. */
  limit?: number;
  partition?: number;
  /** Return only messages with this key. */
  key?: string;
  /** Return only messages with all of these headers. */
  headers?: Record<string, string>;
  /** Whether to `throw` (the default) or `skip` when messages have expired or were lost. */
  onGap?: "throw" | "skip";
  /** Ends the iteration. */
  signal?: AbortSignal;
}

interface Page {
  messages: WireMessage[];
  cursor: string;
  up_to_date: boolean;
  gaps?: { partition: number; from: number; to: number; reason: string }[];
}

const PAGE_MESSAGES_MAX = 1_000;
const WAIT_S = 15;
// A longer cursor is sent in a header, because the request line is limited to 8 KiB.
const QUERY_CURSOR_LENGTH_MAX = 4_000;

/** Iterates over a topic or pattern, and reconnects automatically. */
export class Reader implements AsyncIterable<Message> {
  /** Number of gaps skipped. */
  gapsCount = 0;
  readonly #caller: Caller;
  readonly #topic: string;
  readonly #options: ReadOptions;
  #cursor: string;
  #remaining: number;
  #page?: Page;
  #nextIndex = 0;
  #hasStarted = false;
  #isAtEnd = false;

  /** @internal */
  constructor(caller: Caller, topic: string, options: ReadOptions) {
    this.#caller = caller;
    this.#topic = topic;
    this.#options = options;
    this.#cursor = options.from?.startsWith("cursor:") ? options.from.slice(7) : "";
    this.#remaining = options.limit === undefined ? Infinity : checkRange("limit", options.limit, 0);
  }

  /**
   * The position to resume from, as `from: "cursor:" + cursor`. Empty until it is known.
   *
   * It advances with the last message of each response. Resuming from the middle of a response
   * repeats its earlier messages, and never skips one.
   */
  get cursor(): string {
    return this.#cursor;
  }

  /** Fixes the position of `latest` now. Otherwise the first iteration does this. */
  async start(): Promise<void> {
    while (!this.#hasStarted && this.#remaining > 0) await this.#loadPage();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Message, void> {
    const { signal } = this.#options;
    while (!signal?.aborted) {
      const page = this.#page;
      if (page) {
        let wire = page.messages[this.#nextIndex++];
        // After a failure, the cursor is still before the message, and iterating again skips it.
        if (wire && this.#caller.encryption) wire = await decryptWire(this.#caller.encryption, wire);
        const isLast = this.#nextIndex >= page.messages.length;
        const hasGap = page.gaps?.length && this.#options.onGap !== "skip";
        if (!wire && hasGap) {
          this.#page = undefined;
          this.#isAtEnd = false;
          throw gapError(this.#topic, page);
        }
        if (isLast && !hasGap) [this.#cursor, this.#page] = [page.cursor, undefined];
        if (wire) yield new Message(wire, this.#topic);
      } else if (this.#isAtEnd || this.#remaining <= 0) {
        return;
      } else {
        await this.#loadPage().catch((error: unknown) => {
          if (!signal?.aborted) throw error;
        });
      }
    }
  }

  async #loadPage(): Promise<void> {
    const { follow = true, onGap } = this.#options;
    let page: Page;
    try {
      page = await this.#requestPage();
    } catch (error) {
      if (!(error instanceof SprawlError) || error.status !== 410) throw error;
      const cursor = (error.problem.cursor ??= /cursor:([\w-]+)/.exec(error.message)?.[1]);
      if (onGap !== "skip" || typeof cursor !== "string") throw error;
      this.gapsCount++;
      this.#cursor = cursor;
      return;
    }
    if (onGap === "skip") this.gapsCount += page.gaps?.length ?? 0;
    if (!page.messages.length && !page.gaps?.length) this.#cursor = page.cursor;
    [this.#page, this.#nextIndex, this.#hasStarted] = [page, 0, true];
    this.#remaining -= page.messages.length;
    this.#isAtEnd = page.up_to_date && !follow;
  }

  #requestPage(): Promise<Page> {
    const { from = "earliest", follow = true, partition, key, headers, signal } = this.#options;
    // The first request does not wait, so that it establishes a cursor at once.
    const waitS = follow && this.#hasStarted ? WAIT_S : 0;
    const isLong = this.#cursor.length > QUERY_CURSOR_LENGTH_MAX;
    const query = Object.entries({
      from: isLong ? undefined : this.#cursor ? `cursor:${this.#cursor}` : from,
      limit: Math.min(this.#remaining, PAGE_MESSAGES_MAX),
      wait: waitS,
      partition,
      key,
    })
      .concat(Object.entries(headers ?? {}).map(([name, value]) => [`header.${name}`, value]))
      .filter(([, value]) => value !== undefined)
      .map(([name, value]) => `${encodeURIComponent(name)}=${encodeURIComponent(value!)}`);
    const path = `/v1/topics/${segment(this.#topic, "topic name")}/messages?${query.join("&")}`;
    return this.#caller.call<Page>("GET", path, {
      headers: { Accept: "application/json", ...(isLong && { "Last-Event-ID": this.#cursor }) },
      waitMs: waitS * 1000,
      timeoutMs: follow ? OUTAGE_MS_MAX : undefined,
      signal,
    });
  }
}

function gapError(topic: string, { gaps, cursor }: Page): SprawlError {
  const detail = `messages of ${topic} are lost; resume with from=cursor:${cursor}`;
  return new SprawlError({ code: "log_damaged", detail, gaps, cursor });
}
