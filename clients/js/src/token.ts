import { Condition } from "./condition.js";
import { closed, describeError, invalid, SprawlError } from "./errors.js";

/** A bearer token, or a function that returns the current one. */
export type Token = string | (() => string | Promise<string>);

const AGE_MS_MAX = 60_000;
const AGE_MS_MIN = 1_000;
const LOAD_TIMEOUT_MS = 20_000;

/**
 * Caches a token. A function is called every minute, at half a JWT's lifetime and after a 401.
 * Requests wait for it only if the old token has expired or was rejected.
 */
export class TokenSource {
  readonly #load?: () => string | Promise<string>;
  readonly #changed = new Condition();
  #value?: string;
  #refreshAtMs = 0;
  #expiryMs = Infinity;
  #failure: unknown;
  #isRefreshing = false;
  #isClosed = false;

  constructor(token: Token = "") {
    if (typeof token === "function") this.#load = token;
    else this.#value = cleanToken(token);
  }

  get isRenewable(): boolean {
    return this.#load !== undefined;
  }

  get isConfigured(): boolean {
    return this.isRenewable || !!this.#value;
  }

  get(timeoutMs = Infinity, signal?: AbortSignal): string | Promise<string> {
    if (!this.#load) return this.#value!;
    if (!this.#isRefreshing && Date.now() >= this.#refreshAtMs) void this.#refresh(this.#load);
    if (this.#value !== undefined && Date.now() < this.#expiryMs) return this.#value;
    return this.#waitForRefresh(timeoutMs, signal);
  }

  /** Records that a node has rejected `token`, which may have been replaced since. */
  invalidate(token: string): void {
    if (this.#load && token === this.#value) [this.#value, this.#refreshAtMs] = [undefined, 0];
  }

  close(): void {
    this.#isClosed = true;
    this.#changed.notify();
  }

  async #waitForRefresh(timeoutMs: number, signal?: AbortSignal): Promise<string> {
    const limitMs = timeoutMs < LOAD_TIMEOUT_MS ? Math.max(timeoutMs, 1) : undefined;
    await this.#changed.waitFor(() => !this.#isRefreshing, limitMs, signal);
    signal?.throwIfAborted();
    if (this.#isClosed) throw closed("client");
    if (this.#value !== undefined) return this.#value;
    const cause = this.#isRefreshing ? timeoutError(timeoutMs) : this.#failure;
    const detail = `cannot get a token: ${describeError(cause).message}`;
    throw new SprawlError({ code: "unauthenticated", detail }, { cause });
  }

  async #refresh(load: () => string | Promise<string>): Promise<void> {
    this.#isRefreshing = true;
    try {
      this.#value = cleanToken(await this.#loadWithTimeout(load));
    } catch (error) {
      this.#failure = error; // The old token stays in use until a node rejects it.
    }
    if (this.#value !== undefined) {
      const [nowMs, expiryMs] = [Date.now(), jwtExpiryMs(this.#value)];
      this.#refreshAtMs = nowMs + Math.min(AGE_MS_MAX, Math.max((expiryMs - nowMs) / 2, AGE_MS_MIN));
      // If the token already seems expired, the local clock may be wrong, so the node decides.
      this.#expiryMs = expiryMs > nowMs ? expiryMs : Infinity;
    }
    this.#isRefreshing = false;
    this.#changed.notify();
  }

  /** Only one call runs at a time, so one that never returns would prevent all renewals. */
  async #loadWithTimeout(load: () => string | Promise<string>): Promise<string> {
    let hasReturned = false;
    const onReturn = () => {
      hasReturned = true;
      this.#changed.notify();
    };
    const result = Promise.resolve(load());
    result.then(onReturn, onReturn);
    await this.#changed.waitFor(() => hasReturned || this.#isClosed, LOAD_TIMEOUT_MS);
    if (!hasReturned) throw timeoutError(LOAD_TIMEOUT_MS);
    return result;
  }
}

function timeoutError(timeoutMs: number): Error {
  return new Error(`the token function did not return within ${Math.ceil(timeoutMs)} ms`);
}

function cleanToken(text: string): string {
  const token = typeof text === "string" ? text.trim().replace(/^bearer +/i, "") : " ";
  if (!/^[!-~]*$/.test(token)) {
    throw invalid("invalid token: expected one word of printable ASCII characters");
  }
  return token;
}

function jwtExpiryMs(token: string): number {
  try {
    const claims = (token.split(".")[1] ?? "").replaceAll("-", "+").replaceAll("_", "/");
    return Number(JSON.parse(atob(claims)).exp) * 1000 || Infinity;
  } catch {
    return Infinity;
  }
}
