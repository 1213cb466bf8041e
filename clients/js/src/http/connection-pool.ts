/**
 * The connections to one origin.
 *
 * A load balancer or a NAT gateway may drop an idle connection without a reset. A reused connection
 * is therefore stale if it stays silent after its node has passed a health check on a new one. Its
 * request then fails, and the caller's retry gets a new connection.
 */
import type { HttpResponse, StaleCheck } from "../transport.js";
import { Connection, encodeHead } from "./connection.js";
import type { Dialer, Request } from "./connection.js";

// Shorter than a node's keep-alive of 75 s.
const IDLE_MS_MAX = 60_000;
const IDLE_COUNT_MAX = 256;
const SWEEP_INTERVAL_MS = 5_000;
const SILENCE_MS = 1_500;
const UPLOAD_BYTES_PER_MS_MIN = 256;

export class ConnectionPool {
  readonly #dial: Dialer;
  readonly #open = new Set<Connection>();
  /** The most recently used is last. */
  readonly #idle: Connection[] = [];
  #sweeper?: ReturnType<typeof setInterval>;
  #probe?: Promise<boolean>;
  #droppedMs = -Infinity;

  constructor(dial: Dialer) {
    this.#dial = dial;
  }

  /** Sends a request on an idle connection, or else on a new one. */
  send(request: Request, url: URL): Promise<HttpResponse> {
    const head = encodeHead(request, url);
    const nowMs = performance.now();
    for (let connection; (connection = this.#idle.pop()); connection.close()) {
      if (connection.reusableUntilMs <= nowMs) continue;
      // A retry is exempt, so that a request that is only slow is resent once.
      return this.#exchange(connection, head, request, nowMs - this.#droppedMs < SILENCE_MS ? undefined : request.staleCheck);
    }
    return this.#exchange(this.#connect(), head, request);
  }

  /** Closes all connections, which fails their requests. */
  close(): void {
    for (const connection of this.#open) connection.close();
  }

  #connect(): Connection {
    const connection = new Connection(this.#dial, (closed) => {
      this.#open.delete(closed);
      if (!this.#open.size) this.#sweeper = void clearInterval(this.#sweeper);
    });
    this.#open.add(connection);
    this.#sweeper ??= setInterval(() => this.#closeIdle(performance.now()), SWEEP_INTERVAL_MS).unref();
    return connection;
  }

  #exchange(connection: Connection, head: string, request: Request, staleCheck?: StaleCheck): Promise<HttpResponse> {
    const { timeoutMs, signal, body } = request;
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => connection.close(new Error(`no response within ${timeoutMs} ms`)), timeoutMs);
      const stopWatching = staleCheck && this.#watch(connection, body?.length ?? 0, staleCheck);
      const abort = () => connection.close(new Error("the request was aborted", { cause: signal!.reason }));
      signal?.addEventListener("abort", abort);
      connection.send(head, request, (result) => {
        clearTimeout(timer);
        stopWatching?.();
        signal?.removeEventListener("abort", abort);
        if (result instanceof Error) return reject(result);
        this.#release(connection);
        resolve(result);
      });
    });
  }

  #release(connection: Connection): void {
    const nowMs = performance.now();
    if (connection.reusableUntilMs <= nowMs || this.#idle.length >= IDLE_COUNT_MAX) return connection.close();
    connection.reusableUntilMs = Math.min(connection.reusableUntilMs, nowMs + IDLE_MS_MAX);
    this.#idle.push(connection);
  }

  /** Closes the idle connections that are not reusable after `timeMs`. */
  #closeIdle(timeMs: number): void {
    for (const connection of this.#idle.splice(0)) {
      if (connection.reusableUntilMs > timeMs) this.#idle.push(connection);
      else connection.close();
    }
  }

  /** Closes `connection` and the idle ones if it turns out to be stale. Returns a function that stops watching. */
  #watch(connection: Connection, bodyLength: number, { waitMs, healthUrl }: StaleCheck): () => void {
    let hasEnded = false;
    const isSilent = () => !hasEnded && connection.isSilent;
    const drop = () => {
      if (!isSilent()) return;
      this.#droppedMs = performance.now();
      this.#closeIdle(Infinity);
      connection.close(new Error("only new connections get responses"));
    };
    const check = async () => {
      const isHealthy = isSilent() && (await this.#checkHealth(healthUrl));
      // A response that arrived while the event loop was blocked is read before an immediate.
      if (isSilent()) timer = setTimeout(isHealthy ? () => setImmediate(drop) : check, SILENCE_MS);
    };
    let timer = setTimeout(check, waitMs + SILENCE_MS + Math.floor(bodyLength / UPLOAD_BYTES_PER_MS_MIN));
    return () => {
      hasEnded = true;
      clearTimeout(timer);
    };
  }

  /** Returns whether the node responds on a new connection. Concurrent callers share one check. */
  #checkHealth(url: string): Promise<boolean> {
    const request = { method: "GET", url, headers: { Connection: "close" }, timeoutMs: SILENCE_MS };
    const check = async () => {
      const connection = this.#connect();
      const { status } = await this.#exchange(connection, encodeHead(request, new URL(url)), request);
      connection.close();
      return status < 500;
    };
    return (this.#probe ??= check().catch(() => false).finally(() => (this.#probe = undefined)));
  }
}
