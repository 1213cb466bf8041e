export interface HttpRequest {
  method: string;
  url: string;
  headers: Record<string, string>;
  body?: string;
  timeoutMs: number;
  signal?: AbortSignal;
  /** Set if the request can be resent, so that a transport may give up on a stale connection. */
  staleCheck?: StaleCheck;
  /** Receives the body of a 200 response as it arrives, instead of `HttpResponse.body`. It may throw. */
  onText?: (text: string) => void;
}

export interface StaleCheck {
  /** The time for which the node may hold the request. */
  waitMs: number;
  healthUrl: string;
}

export interface BinaryHttpRequest extends Omit<HttpRequest, "body"> {
  body: Uint8Array;
}

export interface HttpResponse {
  status: number;
  retryAfter?: string | null;
  /** The `Date` header. */
  date?: string | null;
  body: string;
}

/** Sends one HTTP request. It rejects if there is no complete response in time. */
export interface Transport {
  /**
   * Unless it streams a 200 response to the request's `onText`, a job's result can be ten seconds
   * late.
   */
  send(request: HttpRequest): Promise<HttpResponse>;
  /** Sends a binary body. Without this method, producers send JSON with idempotency keys. */
  sendBinary?(request: BinaryHttpRequest): Promise<HttpResponse>;
  /** Closes all connections. */
  close?(): void;
  /** @internal Whether a URL reaches the same node as in the other clients of this process. */
  readonly isBuiltIn?: boolean;
  /** @internal Whether requests to a URL go through a proxy that a WebSocket would bypass. */
  usesProxy?(url: string): boolean;
}

/** The transport of browsers, and of other runtimes that have `fetch`. */
export class FetchTransport implements Transport {
  readonly isBuiltIn = true;
  readonly #requests = new Set<AbortController>();

  async send(given: HttpRequest | BinaryHttpRequest): Promise<HttpResponse> {
    const { method, url, headers, body, timeoutMs, signal, onText } = given;
    const controller = new AbortController();
    const abort = () => controller.abort();
    const timeout = () => controller.abort(new Error(`no response within ${timeoutMs} ms`));
    const timer = setTimeout(timeout, timeoutMs);
    signal?.addEventListener("abort", abort);
    this.#requests.add(controller);
    try {
      const response = await fetch(url, {
        method,
        headers,
        body: body as BodyInit | undefined,
        signal: controller.signal,
        cache: "no-store",
      });
      const retryAfter = response.headers.get("Retry-After");
      const date = response.headers.get("Date");
      const { status, body: stream } = response;
      if (!onText || status !== 200 || !stream) return { status, retryAfter, date, body: await response.text() };
      await stream.pipeThrough(new TextDecoderStream()).pipeTo(new WritableStream({ write: (text) => onText(text) }));
      return { status, retryAfter, date, body: "" };
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
      this.#requests.delete(controller);
    }
  }

  sendBinary(request: BinaryHttpRequest): Promise<HttpResponse> {
    return this.send(request);
  }

  close(): void {
    for (const controller of this.#requests) controller.abort();
  }
}
