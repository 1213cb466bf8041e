/**
 * Follows a topic over a WebSocket, which does not count towards a browser's six connections per
 * host. The socket handles only the normal case. At a gap or any failure it closes, and the reader
 * continues from its cursor over HTTP, where errors have a status and a code.
 */
import type { Caller } from "./caller.js";
import { Condition } from "./condition.js";
import { hasCode } from "./errors.js";
import type { WireMessage } from "./message.js";

const CREDIT_MESSAGES = 1_000;
// Bounds the memory of a slow reader, because a browser applies no backpressure to a WebSocket.
const BUFFER_LENGTH_MAX = 16 * 1024 * 1024;
const OPEN_TIMEOUT_MS = 3_000;

/** Consecutive messages, and the position after them. */
export interface SocketPage {
  messages: WireMessage[];
  cursor: string;
}

export class TopicSocket {
  readonly #caller: Caller;
  readonly #url: string;
  readonly #socket: WebSocket;
  readonly #signal?: AbortSignal;
  readonly #changed = new Condition();
  readonly #messages: WireMessage[] = [];
  /** The last cursor received, with the number and the length of the buffered messages before it. */
  #checkpoint?: { cursor: string; count: number; length: number };
  #bufferLength = 0;
  #isClosed = false;

  /** Connects to `path`, which has a query. Returns undefined if that fails for any reason. */
  static async open(
    caller: Caller,
    topic: string,
    path: string,
    signal?: AbortSignal,
  ): Promise<TopicSocket | undefined> {
    if (caller.transport.usesProxy?.(caller.nodes.preferredUrl)) return undefined;
    try {
      const ticket = await ticketParameter(caller, topic, signal);
      const url = `${caller.nodes.preferredUrl}${path}&cursors=true${ticket}`;
      const socket = new TopicSocket(caller, url, signal);
      // The first cursor shows that frames pass every proxy in both directions.
      if (await socket.#waitForCheckpoint(OPEN_TIMEOUT_MS)) return socket;
      socket.close();
    } catch {
      // If the error also affects HTTP reads, they report it.
    }
    return undefined;
  }

  private constructor(caller: Caller, url: string, signal?: AbortSignal) {
    caller.closeSignal.throwIfAborted();
    this.#caller = caller;
    this.#url = url;
    this.#signal = signal;
    this.#socket = new WebSocket(url.replace(/^http/, "ws"));
    this.#socket.onopen = () => this.#grantCredit(CREDIT_MESSAGES);
    this.#socket.onmessage = ({ data }) => this.#receive(data as string);
    this.#socket.onclose = this.#socket.onerror = this.close;
    for (const one of [signal, caller.closeSignal]) one?.addEventListener("abort", this.close);
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Returns the messages up to the last cursor, or undefined at the timeout or once closed. */
  async nextPage(timeoutMs: number): Promise<SocketPage | undefined> {
    if (!(await this.#waitForCheckpoint(timeoutMs))) return undefined;
    const { cursor, count, length } = this.#checkpoint!;
    this.#checkpoint = undefined;
    this.#bufferLength -= length;
    this.#grantCredit(count);
    return { messages: this.#messages.splice(0, count), cursor };
  }

  readonly close = (): void => {
    this.#isClosed = true;
    this.#socket.close();
    this.#signal?.removeEventListener("abort", this.close);
    this.#caller.closeSignal.removeEventListener("abort", this.close);
    this.#changed.notify();
  };

  async #waitForCheckpoint(timeoutMs: number): Promise<boolean> {
    const isReady = () => this.#isClosed || this.#checkpoint !== undefined;
    const wait = async (signal?: AbortSignal) => {
      await this.#changed.waitFor(isReady, timeoutMs, signal);
      if (signal?.aborted) this.close();
      // The node pool would take a result for a response from the node.
      if (!this.#checkpoint) throw new Error("no cursor was received");
    };
    if (!isReady()) await this.#caller.nodes.monitor(this.#url, this.#signal, wait).catch(() => {});
    return this.#checkpoint !== undefined;
  }

  #receive(text: string): void {
    if (this.#isClosed) return;
    const frame = JSON.parse(text) as WireMessage | { cursor?: string };
    this.#bufferLength += text.length;
    if (this.#bufferLength > BUFFER_LENGTH_MAX) {
      this.close();
    } else if ("id" in frame) {
      this.#messages.push(frame);
    } else if (frame.cursor !== undefined) {
      const { cursor } = frame;
      this.#checkpoint = { cursor, count: this.#messages.length, length: this.#bufferLength };
      this.#changed.notify();
    } else {
      this.close(); // A gap or a problem.
    }
  }

  #grantCredit(messages: number): void {
    if (messages && !this.#isClosed) this.#socket.send(JSON.stringify({ credit: { messages } }));
  }
}

/** Returns the query parameter that replaces the token, which a WebSocket cannot send. */
async function ticketParameter(caller: Caller, topic: string, signal?: AbortSignal): Promise<string> {
  if (!caller.token.isConfigured) return "";
  try {
    const options = { body: { topics: [topic] }, timeoutMs: OPEN_TIMEOUT_MS, signal };
    const { ticket } = await caller.call<{ ticket: string }>("POST", "/v1/tickets", options);
    return `&ticket=${encodeURIComponent(ticket)}`;
  } catch (error) {
    if (hasCode(error, "not_available")) return ""; // Authentication is off.
    throw error;
  }
}
