import { OUTAGE_MS_MAX, segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { firstOffsets, moveCursor } from "./cursor.js";
import { decryptWire } from "./encrypted-messages.js";
import { checkRange, hasCode, SprawlError } from "./errors.js";
import { truncateAtGaps } from "./gap.js";
import type { Page } from "./gap.js";
import { Message } from "./message.js";
import { canonicalPosition, checkCallback, checkChoice, checkOptions, headersToObject } from "./options.js";
import { callOnError, logError, outageReporter } from "./reporting.js";
import { TopicSocket } from "./topic-socket.js";
import { queryString } from "./urls.js";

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
  /** Whether to wait for a topic that does not exist yet, instead of throwing `topic_not_found`. */
  waitForTopic?: boolean;
  /** Receives an error every ten seconds or so during an outage. The default is `console.error`. */
  onError?: (error: SprawlError) => void;
  /** Ends the iteration. */
  signal?: AbortSignal;
}

const OPTIONS = "from follow limit partition key headers onGap waitForTopic onError signal".split(" ");
const PAGE_MESSAGES_MAX = 1_000;
const WAIT_S = 15;
const TOPIC_POLL_MS = 1_000;
const SOCKET_BACKOFF_MS = 1_000;
const SOCKET_BACKOFF_MS_MAX = 60_000;
// A longer cursor is sent in a header, because proxies often limit the request line to 8 KiB.
const QUERY_CURSOR_LENGTH_MAX = 4_000;

/**
 * Iterates over a topic or pattern, and reconnects automatically.
 *
 * | Event | A following reader |
 * |---|---|
 * | An outage | Retries without limit, and calls `onError` |
 * | The nodes reject every token of a token function for five minutes | Throws `unauthenticated` |
 * | The topic does not exist yet, or is deleted | Throws `topic_not_found` |
 * | It does not exist yet, with `waitForTopic` | Checks every second; `latest` then starts at the first message |
 * | A gap, unless `onGap` is `skip` | Throws an error whose `problem.cursor` is the position after the gap |
 */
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
  /** The index after the last message of the page that the application has received. */
  #resumeIndex = 0;
  #hasStarted = false;
  #isAtEnd = false;
  #isUpToDate = false;
  #wasTopicMissing = false;
  #socket?: TopicSocket;
  #socketFailuresCount = 0;
  #nextSocketMs = 0;

  /** @internal */
  constructor(caller: Caller, topic: string, options: ReadOptions) {
    checkOptions("read", options, OPTIONS);
    checkChoice("onGap", options.onGap, ["throw", "skip"]);
    checkChoice("follow", options.follow, [true, false]);
    checkChoice("waitForTopic", options.waitForTopic, [true, false]);
    checkCallback("onError", options.onError);
    this.#caller = caller;
    this.#topic = topic;
    this.#options = options;
    this.#cursor = options.from?.startsWith("cursor:") ? options.from.slice(7) : "";
    this.#remaining = options.limit === undefined ? Infinity : checkRange("limit", options.limit, 0);
  }

  /**
   * The position to resume from, as `from: "cursor:" + cursor`. Empty until it is known.
   * It advances with each message, and stays before a gap that the reader has thrown.
   */
  get cursor(): string {
    const page = this.#page;
    if (!page || !this.#resumeIndex) return this.#cursor;
    return moveCursor(page.cursor, firstOffsets(page.messages.slice(this.#resumeIndex))) ?? this.#cursor;
  }

  /** Fixes the position of `latest` now. Otherwise the first iteration does this. */
  async start(): Promise<void> {
    while (!this.#hasStarted && !this.#wasTopicMissing && this.#remaining > 0) await this.#loadPage();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Message, void> {
    const { signal } = this.#options;
    try {
      while (!signal?.aborted) {
        const page = this.#page;
        if (page) {
          let wire = page.messages[this.#nextIndex++];
          // After a failure, the cursor is still before the message, and iterating again skips it.
          if (wire && this.#caller.encryption) wire = await decryptWire(this.#caller.encryption, wire);
          this.#resumeIndex = this.#nextIndex;
          if (!wire || (this.#nextIndex >= page.messages.length && !page.error)) {
            [this.#cursor, this.#page] = [page.cursor, undefined];
          }
          if (!wire && page.error) throw page.error;
          if (wire) yield new Message(wire, this.#topic);
        } else if (this.#isAtEnd || this.#remaining <= 0) {
          return;
        } else {
          await this.#loadPage().catch((error: unknown) => {
            if (!signal?.aborted) throw error;
          });
        }
      }
    } finally {
      this.#closeSocket();
    }
  }

  async #loadPage(): Promise<void> {
    const { follow = true, onGap, waitForTopic, signal } = this.#options;
    if (this.#wasTopicMissing && !this.#cursor) await this.#caller.sleep(TOPIC_POLL_MS, signal);
    let page: Page;
    try {
      page = await this.#nextPage();
    } catch (error) {
      this.#closeSocket();
      // With a cursor, the topic did exist, and has been deleted.
      if (!this.#cursor && hasCode(error, "topic_not_found")) {
        const detail = `${error.message}; pass waitForTopic: true to wait until it is created`;
        if (!waitForTopic) throw new SprawlError({ ...error.problem, detail });
        this.#wasTopicMissing = true;
        return;
      }
      if (!(error instanceof SprawlError) || error.status !== 410) throw error;
      const cursor = (error.problem.cursor ??= /cursor:([\w-]+)/.exec(error.message)?.[1]);
      if (onGap !== "skip" || typeof cursor !== "string") throw error;
      this.gapsCount++;
      this.#cursor = cursor;
      return;
    }
    if (onGap === "skip") this.gapsCount += page.gaps?.length ?? 0;
    else if (page.gaps?.length) page = truncateAtGaps(this.#topic, page, this.#cursor);
    if (!page.messages.length) this.#cursor = page.cursor;
    [this.#page, this.#nextIndex, this.#resumeIndex, this.#hasStarted] = [page, 0, 0, true];
    this.#remaining -= page.messages.length;
    this.#isUpToDate = page.up_to_date && !page.gaps?.length;
    this.#isAtEnd = page.up_to_date && !follow;
  }

  async #nextPage(): Promise<Page> {
    const { follow = true, signal } = this.#options;
    // The first request does not wait, so that it establishes a cursor at once.
    if (!follow || !this.#hasStarted) return this.#requestPage(0);
    if (!this.#caller.isInBrowser) return this.#requestPage(WAIT_S);
    if (this.#isUpToDate) this.#socket ??= await this.#openSocket();
    if (this.#socket) return this.#receivePage(this.#socket);
    const waitS = this.#isUpToDate ? WAIT_S : 0;
    return this.#caller.longPoll(waitS, (allowedS) => this.#requestPage(allowedS), signal);
  }

  async #openSocket(): Promise<TopicSocket | undefined> {
    if (performance.now() < this.#nextSocketMs || this.#cursor.length > QUERY_CURSOR_LENGTH_MAX) return;
    const socket = await TopicSocket.open(this.#caller, this.#topic, this.#path(), this.#options.signal);
    this.#socketFailuresCount = socket ? 0 : this.#socketFailuresCount + 1;
    const backoffMs = SOCKET_BACKOFF_MS * 2 ** this.#socketFailuresCount;
    this.#nextSocketMs = performance.now() + Math.min(backoffMs, SOCKET_BACKOFF_MS_MAX);
    return socket;
  }

  async #receivePage(socket: TopicSocket): Promise<Page> {
    const received = await socket.nextPage(WAIT_S * 1000);
    if (received && received.messages.length <= this.#remaining) return { ...received, up_to_date: true };
    // A healthy node repeats the cursor within WAIT_S, so a silent socket is broken.
    this.#closeSocket();
    return this.#requestPage(0);
  }

  #closeSocket(): void {
    this.#socket?.close();
    this.#socket = undefined;
  }

  #requestPage(waitS: number): Promise<Page> {
    const { follow = true, signal } = this.#options;
    const isLong = this.#cursor.length > QUERY_CURSOR_LENGTH_MAX;
    const path = this.#path({ limit: Math.min(this.#remaining, PAGE_MESSAGES_MAX), wait: waitS });
    let rejectedSinceMs = Infinity;
    return this.#caller.call<Page>("GET", path, {
      headers: { Accept: "application/json", ...(isLong && { "Last-Event-ID": this.#cursor }) },
      waitMs: waitS * 1000,
      timeoutMs: follow ? Infinity : undefined,
      signal,
      onRetry: (error, failures) => {
        // A node that rejects every new token is not having an outage.
        rejectedSinceMs = error.status === 401 ? Math.min(rejectedSinceMs, performance.now()) : Infinity;
        if (performance.now() - rejectedSinceMs > OUTAGE_MS_MAX) throw error;
        this.#reportOutage(error, failures);
      },
    });
  }

  #path(parameters?: Record<string, number>): string {
    const { from = "earliest", partition, key, headers } = this.#options;
    // Every message of a topic that was missing is newer than the reader.
    const start = from === "latest" && this.#wasTopicMissing ? "earliest" : canonicalPosition(from);
    const isLong = this.#cursor.length > QUERY_CURSOR_LENGTH_MAX;
    const filters = Object.entries(headersToObject(headers) ?? {});
    const query = queryString({
      from: isLong ? undefined : this.#cursor ? `cursor:${this.#cursor}` : start,
      ...parameters,
      partition,
      key,
      ...Object.fromEntries(filters.map(([name, value]) => [`header.${name}`, value])),
    });
    return `/v1/topics/${segment(this.#topic, "topic name")}/messages?${query}`;
  }

  readonly #reportOutage = outageReporter((error) => {
    if (this.#options.onError) callOnError(() => this.#options.onError!(error));
    else logError(`Sprawl reader of ${this.#topic} is retrying:`, error);
  });
}
