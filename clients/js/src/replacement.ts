import { randomHex } from "./message.js";

/** The fields of a message that replaces a waiting job, as the HTTP API names them. */
export interface Replacement {
  on_duplicate: "replace";
  max_delay_s: number | undefined;
  /** The same in every attempt, so that a retry does not bring back an older payload. */
  request_id: unknown;
}

interface Options {
  idempotencyKey?: unknown;
  onDuplicate?: unknown;
  maxDelayMs?: number;
  requestId?: unknown;
}

/** Validates the options of a replacement. Returns undefined for an ordinary message. */
export function toReplacement(options: Options): Replacement | undefined {
  const onDuplicate = options.onDuplicate ?? "keep";
  const maxDelayMs = options.maxDelayMs ?? undefined;
  const requestId = options.requestId ?? undefined;
  if (onDuplicate === "keep") {
    if (maxDelayMs === undefined && requestId === undefined) return undefined;
    throw new TypeError('maxDelayMs and requestId need onDuplicate: "replace"');
  }
  if (onDuplicate !== "replace") throw new TypeError('onDuplicate must be "keep" or "replace"');
  if (!options.idempotencyKey) throw new TypeError('onDuplicate: "replace" needs an idempotencyKey, the id of the job');
  if (maxDelayMs !== undefined && !(Number.isFinite(maxDelayMs) && maxDelayMs > 0)) {
    throw new TypeError("maxDelayMs must be a finite number above 0");
  }
  return {
    on_duplicate: onDuplicate,
    max_delay_s: maxDelayMs === undefined ? undefined : maxDelayMs / 1000,
    request_id: requestId ?? randomHex(16),
  };
}
