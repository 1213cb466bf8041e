/** One HTTP/1.1 connection, which carries one request at a time. */
import { validateHeaderName, validateHeaderValue } from "node:http";
import type { Socket } from "node:net";

import type { BinaryHttpRequest, HttpRequest, HttpResponse } from "../transport.js";
import { ResponseParser } from "./response-parser.js";

export type Request = HttpRequest | BinaryHttpRequest;

/**
 * Starts to connect, and returns the object to destroy in order to give up. It calls `done` with the
 * socket that accepts requests, possibly before it returns, or later with an error.
 */
export type Dialer = (done: (result: Socket | Error) => void) => { destroy(): void };

/** A request in progress. */
interface Exchange {
  head: string;
  body: Request["body"];
  parser: ResponseParser;
  onEnd: (result: HttpResponse | Error) => void;
}

const METHODS_WITHOUT_CONTENT = new Set(["GET", "HEAD", "DELETE", "OPTIONS"]);
const NON_ASCII = /[\x80-\xff]/;

/** Returns the request line and headers. Throws if a part could change the request's framing. */
export function encodeHead({ method: given, headers, body }: Request, url: URL): string {
  if (!/^[A-Za-z]+$/.test(given)) throw new TypeError(`invalid HTTP method ${JSON.stringify(given)}`);
  const method = given.toUpperCase();
  let head = `${method} ${url.pathname}${url.search} HTTP/1.1\r\nHost: ${url.host}\r\n`;
  for (const name of Object.keys(headers)) {
    const value = headers[name]!;
    validateHeaderName(name);
    validateHeaderValue(name, value);
    head += `${name}: ${value}\r\n`;
  }
  if (body === undefined && METHODS_WITHOUT_CONTENT.has(method)) return `${head}\r\n`;
  return `${head}Content-Length: ${Buffer.byteLength(body ?? "")}\r\n\r\n`;
}

/** An idle connection does not keep the process running. */
export class Connection {
  /** The `performance.now()` until which an idle connection can be reused. */
  reusableUntilMs = 0;
  readonly #onClose: (connection: Connection) => void;
  readonly #dialed: ReturnType<Dialer>;
  #socket?: Socket;
  #exchange?: Exchange;
  #isClosed = false;

  constructor(dial: Dialer, onClose: (connection: Connection) => void) {
    this.#onClose = onClose;
    this.#dialed = dial((result) => ("write" in result ? this.#attach(result) : this.close(result)));
  }

  /** Whether a request has been sent, and the head of its response has not arrived. */
  get isSilent(): boolean {
    return this.#exchange?.parser.response.status === 0;
  }

  /** Sends a request, and calls `onEnd` once. The connection is then closed, or else reusable. */
  send(head: string, { body, onText }: Request, onEnd: Exchange["onEnd"]): void {
    this.#exchange = { head, body, parser: new ResponseParser(head.startsWith("HEAD "), onText), onEnd };
    this.#write();
  }

  /** Closes the connection. A request in progress fails with `error`. */
  close(error?: Error): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.reusableUntilMs = 0;
    this.#socket?.destroy();
    this.#dialed.destroy();
    this.#onClose(this);
    if (this.#exchange) this.#end(error ?? closedEarly());
  }

  #attach(socket: Socket): void {
    socket.on("error", (cause) => this.close(cause));
    if (this.#isClosed) return void socket.destroy();
    this.#socket = socket;
    socket.on("data", (data: Buffer) => this.#receive(data));
    socket.on("end", () => this.#receive(undefined));
    socket.on("close", () => this.close());
    this.#write();
  }

  #write(): void {
    const socket = this.#socket;
    if (!socket || !this.#exchange) return;
    const { head, body = "" } = this.#exchange;
    socket.ref();
    if (typeof body === "string" && !NON_ASCII.test(head)) return void socket.write(head + body);
    socket.cork();
    socket.write(head, "latin1");
    socket.write(body);
    socket.uncork();
  }

  /** Handles input, or its end. An idle connection is closed after either. */
  #receive(data: Buffer | undefined): void {
    const parser = this.#exchange?.parser;
    if (!parser) return this.close();
    try {
      if (!(data ? parser.feed(data) : parser.feedEnd())) return data ? undefined : this.close();
    } catch (error) {
      return this.close(error instanceof Error ? error : new Error(String(error)));
    }
    // A server may reject a request before it has read the body.
    const isReusable = !this.#isClosed && !this.#socket!.writableLength;
    this.#socket!.unref();
    this.reusableUntilMs = isReusable ? performance.now() + parser.keepAliveMs : 0;
    this.#end(parser.response);
  }

  #end(result: HttpResponse | Error): void {
    const exchange = this.#exchange;
    this.#exchange = undefined;
    exchange?.onEnd(result);
  }
}

function closedEarly(): Error {
  return Object.assign(new Error("the connection was closed before the response was complete"), { code: "ECONNRESET" });
}
