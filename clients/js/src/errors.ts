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
  const isError = error instanceof Error;
  try {
    // A node rejects unpaired surrogates, which truncation can leave.
    const text = String(isError ? error.message : error).slice(0, 1000);
    return { type: isError ? error.name : "Error", message: text.replace(/\p{Cs}/gu, "\uFFFD") };
  } catch {
    return { type: "Error", message: "" };
  }
}

/** Throws unless `value` is a number from `min` to the longest delay of a timer. */
export function checkRange(name: string, value: number, min: number): number {
  if (typeof value !== "number" || !(value >= min && value < 2 ** 31)) {
    throw invalid(`${name} must be a number from ${min} to ${2 ** 31 - 1}, not ${value}`);
  }
  return value;
}
