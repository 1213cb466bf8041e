import { typeName } from "./options.js";

/** An error response in the format of RFC 9457, or the failed item of a batch. */
export interface Problem {
  code?: string;
  detail?: string;
  status?: number;
  retryable?: boolean;
  outcome?: "none" | "unknown";
  retry_after_s?: number;
  [field: string]: unknown;
}

// The ES module and CommonJS builds have separate classes, and share this mark.
const ERROR_MARK = Symbol.for("sprawl-client.SprawlError");

/** A request that failed, in a node or in the client. */
export class SprawlError extends Error {
  override name = "SprawlError";
  /** The stable error code, such as `topic_not_found`. */
  readonly code: string;
  /** The HTTP status, or 0 if there was no response. */
  readonly status: number;
  /** Whether the same request may succeed later. */
  readonly retryable: boolean;
  /** `none` if nothing was stored, or `unknown` if a write may have succeeded. */
  outcome: "none" | "unknown";
  /** All fields of the error, such as the `cursor` after a gap. */
  readonly problem: Problem;

  static {
    Object.defineProperty(this.prototype, ERROR_MARK, { value: true });
    Object.defineProperty(this, Symbol.hasInstance, {
      value(this: unknown, value: unknown): boolean {
        // An application's subclass inherits this method, and keeps the usual check.
        if (this !== SprawlError) return Function.prototype[Symbol.hasInstance].call(this, value);
        return typeof value === "object" && value !== null && ERROR_MARK in value;
      },
    });
  }

  constructor(problem: Problem, options?: ErrorOptions) {
    const status = problem.status ?? 0;
    super(problem.detail ?? `request failed with HTTP status ${status}`, options);
    this.code = problem.code ?? "http_error";
    this.status = status;
    // A proxy's error page has none of these fields.
    this.retryable = problem.retryable ?? [408, 429, 502, 503, 504].includes(status);
    this.outcome = problem.outcome ?? (status >= 500 ? "unknown" : "none");
    this.problem = problem;
  }
}

export function invalid(detail: string): SprawlError {
  return new SprawlError({ code: "invalid_parameter", detail });
}

export function badAnswer(detail: string): SprawlError {
  return new SprawlError({ code: "bad_answer", detail, retryable: true, outcome: "unknown" });
}

export function closed(what: string): SprawlError {
  return new SprawlError({ code: "closed", detail: `the ${what} is closed` });
}

export function hasCode(error: unknown, code: string): error is SprawlError {
  return error instanceof SprawlError && error.code === code;
}

/** Returns whether a node or a gateway limits requests or connections, rather than messages. */
export function isRequestQuotaError(error: unknown): error is SprawlError {
  if (!(error instanceof SprawlError) || error.status !== 429) return false;
  // A node uses one error code for all of its limits.
  return error.code === "http_error" || /quota of \d+ (requests|connections)/.test(error.message);
}

/** Returns the name and text of anything that a handler may throw. */
export function describeError(error: unknown): { type: string; message: string } {
  try {
    const { name, message, code, errors } = Object(error) as Record<string, unknown>;
    // An AggregateError, as from a failed connection, has an empty message.
    const text = typeof message === "string" ? message || (errors ?? code ?? "") : error;
    const type = typeof message === "string" && typeof name === "string" ? name : "Error";
    return { type: cleanText(type), message: cleanText(toText(text)) };
  } catch {
    return { type: "Error", message: "the value cannot be converted to text" };
  }
}

function toText(value: unknown): string {
  const isPlain = typeName(value) === "Object" && (!value!.toString || `${value}` === "[object Object]");
  return isPlain ? JSON.stringify(value) : String(value);
}

function cleanText(text: string): string {
  // A node rejects unpaired surrogates, which truncation can leave.
  return text.slice(0, 1000).replace(/\p{Cs}/gu, "\uFFFD");
}

/** Throws unless `value` is a number from `min` to `max`, by default the longest delay of a timer. */
export function checkRange(name: string, value: number, min: number, max = 2 ** 31 - 1): number {
  if (typeof value !== "number" || !(value >= min && value <= max)) {
    throw invalid(`${name} must be a number from ${min} to ${max}, not ${value}`);
  }
  return value;
}

/** Returns whether a request failed because its node or its partition's leader is unavailable. */
export function isUnavailable(error: unknown): boolean {
  return error instanceof SprawlError && error.retryable && error.status !== 429;
}
