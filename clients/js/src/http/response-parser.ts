/** Parses one HTTP/1.1 response (RFC 9112) as its bytes arrive. */
import { StringDecoder } from "node:string_decoder";

import type { HttpResponse } from "../transport.js";

// Limits the head, a chunk's size line and a trailer.
const LINE_BYTES_MAX = 64 * 1024;
const STATUS_LINE = /^HTTP\/1\.([01]) ([1-9]\d\d)(?:[ \r]|$)/;
const USED_FIELDS = /\r\n(content-length|transfer-encoding|connection|keep-alive|date|retry-after):([^\r\n]*)/gi;
const CHUNK_SIZE = /^([0-9a-f]{1,12})[ \t]*(?:;|$)/i;

type Part = "head" | "body" | "chunk-size" | "chunk" | "chunk-end" | "trailer" | "end";

export class ResponseParser {
  readonly response: HttpResponse = { status: 0, retryAfter: undefined, date: undefined, body: "" };
  /** The time for which the server keeps the connection open after the response. */
  keepAliveMs = Infinity;
  readonly #isHeadRequest: boolean;
  readonly #onText?: (text: string) => void;
  readonly #pieces: Buffer[] = [];
  #decoder?: StringDecoder;
  #part: Part = "head";
  /** The start of a head or a line whose end has not arrived. */
  #partial?: Buffer;
  /** The missing bytes of the body or chunk. Infinite if the body ends with the connection. */
  #missingCount = 0;

  /** @param onText Receives the body of a 200 response as it arrives, instead of `response.body`. */
  constructor(isHeadRequest: boolean, onText?: (text: string) => void) {
    this.#isHeadRequest = isHeadRequest;
    this.#onText = onText;
  }

  /** Parses more input, and returns whether the response is complete. Throws if it is invalid. */
  feed(input: Buffer): boolean {
    const data = this.#partial ? Buffer.concat([this.#partial, input]) : input;
    this.#partial = undefined;
    let at = 0;
    while (at < data.length && this.#part !== "end") {
      at = this.#part === "body" || this.#part === "chunk" ? this.#readContent(data, at) : this.#readText(data, at);
    }
    if (this.#part !== "end") return false;
    // The next request must not take the excess for its own response.
    if (at < data.length) this.keepAliveMs = 0;
    this.#completeBody();
    return true;
  }

  /** Handles the end of the input, and returns whether that completes the response. */
  feedEnd(): boolean {
    if (this.#missingCount !== Infinity) return false;
    this.#completeBody();
    return true;
  }

  #readContent(data: Buffer, at: number): number {
    const piece = data.subarray(at, Math.min(data.length, at + this.#missingCount));
    this.#missingCount -= piece.length;
    if (!this.#missingCount) this.#part = this.#part === "body" ? "end" : "chunk-end";
    if (this.#decoder) this.#passText(this.#decoder.write(piece));
    else this.#pieces.push(piece);
    return at + piece.length;
  }

  #readText(data: Buffer, at: number): number {
    const terminator = this.#part === "head" ? "\r\n\r\n" : "\r\n";
    const end = data.indexOf(terminator, at, "latin1");
    if ((end < 0 ? data.length : end) - at > LINE_BYTES_MAX) {
      throw invalidResponse(`its ${this.#part} exceeds ${LINE_BYTES_MAX} bytes`);
    }
    if (end < 0) {
      this.#partial = data.subarray(at);
      // Another protocol's server may never send an empty line.
      const start = data.toString("latin1", at, at + 5);
      if (this.#part === "head" && !"HTTP/".startsWith(start)) throw invalidResponse("it has no status line");
      return data.length;
    }
    const text = data.toString("latin1", at, end);
    if (this.#part === "head") this.#parseHead(text);
    else this.#parseChunkLine(text);
    return end + terminator.length;
  }

  #parseHead(head: string): void {
    const [, minorVersion, code] = STATUS_LINE.exec(head) ?? [];
    if (!code) throw invalidResponse("it has no status line");
    const status = Number(code);
    if (status === 101) throw invalidResponse("it switches protocols");
    if (status < 200) return;

    const fields = new Map<string, string>();
    USED_FIELDS.lastIndex = 0;
    for (let match; (match = USED_FIELDS.exec(head)); ) {
      const [name, value] = [match[1]!.toLowerCase(), match[2]!.trim()];
      const earlier = fields.get(name);
      fields.set(name, earlier === undefined || earlier === value ? value : `${earlier}, ${value}`);
    }
    this.response.status = status;
    this.response.retryAfter = fields.get("retry-after");
    this.response.date = fields.get("date");
    if (this.#onText && status === 200) this.#decoder = new StringDecoder();

    const timeout = /\btimeout=(\d+)/i.exec(fields.get("keep-alive") ?? "");
    // The margin keeps a request from crossing the server's close.
    if (timeout) this.keepAliveMs = (Number(timeout[1]) - 1) * 1000;
    if (minorVersion === "0" || /\bclose\b/i.test(fields.get("connection") ?? "")) this.keepAliveMs = 0;

    if (this.#isHeadRequest || status === 204 || status === 304) this.#part = "end";
    else this.#startBody(fields.get("content-length"), fields.get("transfer-encoding"));
  }

  #startBody(length: string | undefined, encoding: string | undefined): void {
    if (encoding !== undefined) {
      if (length !== undefined) throw invalidResponse("it has both Content-Length and Transfer-Encoding");
      if (encoding.toLowerCase() !== "chunked") throw invalidResponse("its Transfer-Encoding is not chunked");
      this.#part = "chunk-size";
      return;
    }
    if (length === undefined) this.keepAliveMs = 0;
    else if (!/^\d{1,15}$/.test(length)) throw invalidResponse("its Content-Length is not a number");
    this.#missingCount = Number(length ?? Infinity);
    this.#part = this.#missingCount ? "body" : "end";
  }

  #parseChunkLine(line: string): void {
    if (this.#part === "chunk-size") {
      const size = CHUNK_SIZE.exec(line);
      if (!size) throw invalidResponse("a chunk has no size");
      this.#missingCount = parseInt(size[1]!, 16);
      this.#part = this.#missingCount ? "chunk" : "trailer";
    } else if (this.#part === "chunk-end") {
      if (line) throw invalidResponse("a chunk exceeds its size");
      this.#part = "chunk-size";
    } else if (!line) {
      this.#part = "end";
    }
  }

  #passText(text: string): void {
    if (text) this.#onText!(text);
  }

  #completeBody(): void {
    const pieces = this.#pieces;
    if (this.#decoder) this.#passText(this.#decoder.end());
    else this.response.body = (pieces.length === 1 ? pieces[0]! : Buffer.concat(pieces)).toString();
  }
}

function invalidResponse(reason: string): Error {
  return new Error(`the response is not valid HTTP/1.1: ${reason}`);
}
