import { BrokerClock } from "./broker-clock.js";
import type { Encryption } from "./encryption.js";
import { badAnswer, closed, describeError, invalid, isRequestQuotaError, SprawlError } from "./errors.js";
import type { Problem } from "./errors.js";
import type { TokenSource } from "./token.js";
import type { HttpResponse, Transport } from "./transport.js";

// Longer than a node's publish timeout, so that its 504 arrives first.
const RESPONSE_TIMEOUT_MS = 20_000;
// The Date header has whole seconds, and a server may cache it for another one.
const DATE_TOLERANCE_MS = 2_000;
const BACKOFF_MS = 50;
const BACKOFF_MS_MAX = 5_000;
const THROTTLED_MS = 600_000;

/** The time for which readers and workers retry an unreachable cluster. */
export const OUTAGE_MS_MAX = 300_000;

export interface CallOptions {
  /** A value to send as JSON. */
  body?: unknown;
  headers?: Record<string, string>;
  /** The time for which the node may hold the request. */
  waitMs?: number;
  /** The deadline, including retries. */
  timeoutMs?: number;
  signal?: AbortSignal;
  onRetry?: (error: SprawlError, failures: number) => void;
}

/** Sends idempotent requests, with retries and failover. */
export class Caller {
  readonly clock = new BrokerClock();
  /** The keys for every payload that the client sends or receives. */
  encryption?: Encryption;
  readonly #urls: string[];
  readonly #sleepers = new Set<() => void>();
  #preferred = 0;
  #throttledUntilMs = 0;
  #isClosed = false;

  constructor(
    urls: string | readonly string[],
    readonly token: TokenSource,
    readonly transport: Transport,
    readonly timeoutMs: number,
  ) {
    const names = [urls].flat().flatMap((text) => text.split(","));
    this.#urls = names.filter((name) => name.trim()).map(parseUrl);
    if (!this.#urls.length) throw invalid("at least one node URL is required");
    if (new Set(this.#urls.map((url) => url.startsWith("https:"))).size > 1) {
      throw invalid("the node URLs mix http and https; use one scheme for every node");
    }
  }

  /** Whether the client has recently exceeded a request or connection quota. */
  get isThrottled(): boolean {
    return performance.now() < this.#throttledUntilMs;
  }

  /** Sends a request until it succeeds, and returns the decoded response. */
  call<T>(method: string, path: string, options: CallOptions = {}): Promise<T> {
    const body = options.body === undefined ? undefined : JSON.stringify(options.body);
    return this.retry((url, leftMs) => this.send<T>(method, url + path, body, leftMs, options), options);
  }

  /** Repeats `attempt` after retryable errors. It tries every node before it backs off. */
  async retry<T>(
    attempt: (url: string, leftMs: number) => Promise<T>,
    { timeoutMs = this.timeoutMs, signal, onRetry }: CallOptions = {},
  ): Promise<T> {
    const deadlineMs = performance.now() + timeoutMs;
    let isUnknown = false;
    for (let failures = 1, backoffs = 0; ; failures++) {
      const index = this.#preferred;
      try {
        signal?.throwIfAborted();
        if (this.#isClosed) throw closed("client");
        return await attempt(this.#urls[index]!, deadlineMs - performance.now());
      } catch (error) {
        if (!(error instanceof SprawlError)) throw error;
        if (isRequestQuotaError(error)) this.#throttledUntilMs = performance.now() + THROTTLED_MS;
        isUnknown ||= error.outcome === "unknown";
        if (isUnknown) error.outcome = "unknown";
        const canRenew = error.code === "unauthenticated" && this.token.isRenewable;
        if (!error.retryable && !canRenew) throw error;
        const failsOver = [0, 502, 503, 504].includes(error.status) && !canRenew;
        if (failsOver && index === this.#preferred) {
          this.#preferred = (index + 1) % this.#urls.length;
        }
        let waitMs = 0;
        if (!failsOver || failures % this.#urls.length === 0) {
          const ceilingMs = Math.min(BACKOFF_MS_MAX, BACKOFF_MS * 2 ** backoffs++);
          const retryAfterMs = (error.problem.retry_after_s ?? 0) * 1000;
          waitMs = Math.max((ceilingMs * (1 + Math.random())) / 2, retryAfterMs);
        }
        if (performance.now() + waitMs >= deadlineMs) throw error;
        onRetry?.(error, failures);
        if (waitMs) await this.#sleep(waitMs, signal);
      }
    }
  }

  /** Makes one attempt. A binary body needs a transport with `sendBinary`. */
  async send<T>(
    method: string,
    url: string,
    body: string | Uint8Array | undefined,
    leftMs: number,
    { headers: given, waitMs = 0, signal }: CallOptions,
  ): Promise<T> {
    const headers: Record<string, string> = { ...given };
    if (body !== undefined) headers["Content-Type"] ??= "application/json";
    const token = await this.token.get();
    if (token) headers.Authorization = `Bearer ${token}`;
    const timeoutMs = Math.ceil(Math.max(1, Math.min(leftMs, waitMs + RESPONSE_TIMEOUT_MS)));
    const sentMs = Date.now();
    let response: HttpResponse;
    signal?.throwIfAborted();
    try {
      response = await (body instanceof Uint8Array
        ? this.transport.sendBinary!({ method, url, headers, body, timeoutMs, signal })
        : this.transport.send({ method, url, headers, body, timeoutMs, signal }));
    } catch (cause) {
      signal?.throwIfAborted();
      const detail = `request to ${new URL(url).origin} failed: ${describeError(cause).message}`;
      throw new SprawlError(
        { code: "connection_failed", detail, retryable: true, outcome: "unknown" },
        { cause },
      );
    }
    if (response.date) this.clock.observe(response.date, sentMs, DATE_TOLERANCE_MS);
    if (response.status === 401) this.token.invalidate();
    if (response.status >= 300) throw errorOf(response);
    try {
      return (response.status === 204 ? undefined : JSON.parse(response.body)) as T;
    } catch {
      throw badAnswer(`the response from ${new URL(url).origin} is not valid JSON`);
    }
  }

  /** Fails the calls in progress and all later ones. */
  close(): void {
    this.#isClosed = true;
    for (const wake of this.#sleepers) wake();
    this.transport.close?.();
  }

  #sleep(ms: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#sleepers.delete(wake);
        signal?.removeEventListener("abort", wake);
        resolve();
      };
      const timer = setTimeout(wake, this.#isClosed ? 0 : ms);
      this.#sleepers.add(wake);
      signal?.addEventListener("abort", wake);
    });
  }
}

/** Escapes a name as one segment of a path. */
export function segment(name: string, what: string): string {
  if (typeof name !== "string" || /^\.{0,2}$/.test(name)) {
    throw invalid(`invalid ${what} ${JSON.stringify(name)}`);
  }
  return encodeURIComponent(name);
}

function parseUrl(text: string): string {
  const name = text.trim();
  try {
    const url = new URL(name.includes("://") ? name : `http://${name}`);
    if (/^https?:$/.test(url.protocol) && !url.search && !url.hash) {
      return url.origin + url.pathname.replace(/\/+$/, "");
    }
  } catch {
    // Reported below.
  }
  throw invalid(`invalid node URL "${name}": expected http://host:port or https://host:port`);
}

function errorOf({ status, retryAfter, body }: HttpResponse): SprawlError {
  let problem: Problem = {};
  try {
    problem = { ...JSON.parse(body) };
  } catch {
    // A proxy may send an HTML page.
  }
  return new SprawlError({ retry_after_s: Number(retryAfter) || undefined, ...problem, status });
}
