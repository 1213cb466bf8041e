import { asResend, segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { badAnswer, SprawlError } from "./errors.js";
import type { Problem } from "./errors.js";
import { findLoss } from "./json.js";
import { randomHex } from "./message.js";
import { headersToObject } from "./options.js";
import { toReplacement } from "./replacement.js";
import type { Replacement } from "./replacement.js";
import { warnOnce } from "./reporting.js";

/** A message with its metadata. Set either `data` or `json`. */
export interface Outgoing {
  data?: string | Uint8Array;
  /**
   * A publish throws a `TypeError` with the path if JSON would lose part of it, such as a `Map`, a
   * `Set`, a function, `NaN` or `undefined` in an array. A property that is `undefined` is omitted,
   * and `toJSON` methods apply.
   */
  json?: unknown;
  /** Messages with the same key keep their order. */
  key?: string;
  headers?: Record<string, string>;
  /** Time to live, rounded up to whole seconds. */
  ttlMs?: number;
  /** Time until subscriptions get the message. */
  delayMs?: number;
  /** When they get it, instead of `delayMs`. */
  at?: Date | string;
  /** Deduplicates the message within the topic's window. */
  idempotencyKey?: string;
  /** `replace` replaces the waiting job with this `idempotencyKey`, and restarts the delay. */
  onDuplicate?: "keep" | "replace";
  /** With `replace`, the longest total delay over all replacements. */
  maxDelayMs?: number;
  /** With `replace`, identifies a repeat of this publish. Generated if omitted, so that retries are safe. */
  requestId?: string;
}

/** The metadata of a message, which `publish` also accepts as options. */
export type MessageOptions = Omit<Outgoing, "data" | "json">;

/** Text, bytes, or a message with metadata. */
export type Publishable = string | Uint8Array | Outgoing;

/** The acknowledgement of one published message. */
export interface Receipt {
  id: string;
  topic: string;
  partition: number;
  offset: number;
  timestamp: string;
  /** Whether the message was already stored, and this receipt refers to the original. */
  duplicate: boolean;
  /**
   * The message's key. With it, a publisher that may not consume the job can get its result. Only `publish` and
   * `publishBatch` always generate one.
   */
  idempotencyKey?: string;
  durability?: { asked: string; reached: string; replicas: number; fsynced: number };
}

export interface PublishOptions {
  durability?: "memory" | "disk" | "quorum" | "quorum-disk";
  /**
   * The broker id of a message that this consumer publishes again, with the same `sprawl-job-id` header.
   * The job then keeps its publisher.
   */
  continues?: string;
  signal?: AbortSignal;
}

/** A copy of a message, in the units of the HTTP API. A node validates the `unknown` fields. */
export interface MessageFields {
  data: string | Uint8Array | undefined;
  /** JSON text. */
  json: string | undefined;
  key: unknown;
  headers: unknown;
  ttlS: number | undefined;
  delayS: number | undefined;
  at: unknown;
  idempotencyKey: unknown;
  replacement?: Replacement | undefined;
  /** If `data` is an envelope, the field that held the payload. */
  encrypted?: "data" | "json";
}

/** The JSON text of a message, and the key in it. */
interface Encoded {
  text: string;
  idempotencyKey: unknown;
}

export type Result = Receipt | SprawlError;

/** Receives the progress of a publish that needs several attempts. */
export interface PublishObserver {
  /** Called before each retry. `results` has the final result of each message that is not retried. */
  onRetry(error: SprawlError, results: Map<number, Result>): void;
}

export const PUBLISH_OPTIONS = ["durability", "continues", "signal"];
export const MESSAGE_OPTIONS = [
  "key", "headers", "ttlMs", "delayMs", "at", "idempotencyKey", "onDuplicate", "maxDelayMs", "requestId",
] as const;
const FIELDS = ["data", "json", ...MESSAGE_OPTIONS];
export const BATCH_MESSAGES_MAX = 1_000;
// A character takes at most three bytes, and a node accepts a body of 16 MiB.
export const BATCH_LENGTH_MAX = 1024 * 1024;

/** Validates and copies a message, so that the caller can reuse its objects and buffers. */
export function toFields(given: Publishable, options?: MessageOptions): MessageFields {
  const message = typeof given === "string" || given instanceof Uint8Array ? { data: given } : given;
  const unknown = Object.keys(message ?? {}).find((name) => !FIELDS.includes(name));
  if (unknown !== undefined) {
    throw new TypeError(`unknown message field "${unknown}"; pass { json: value } to send JSON`);
  }
  const merged = withOptions(message ?? {}, options);
  const { data, json, key, headers, ttlMs, delayMs, at, idempotencyKey } = merged;
  if ((data === undefined) === (json === undefined)) {
    throw new TypeError("a message needs either data or json");
  }
  if (data !== undefined && typeof data !== "string" && !(data instanceof Uint8Array)) {
    throw new TypeError("data must be a string or a Uint8Array; pass json to send a value");
  }
  // JSON would turn NaN into null.
  if (![ttlMs ?? 0, delayMs ?? 0].every(Number.isFinite)) {
    throw new TypeError("ttlMs and delayMs must be finite numbers");
  }
  return {
    data: data instanceof Uint8Array ? new Uint8Array(data) : data,
    json: json === undefined ? undefined : encodeJson(json),
    key: toJsonValue(key),
    headers: toJsonValue(headersToObject(headers)),
    ttlS: ttlMs === undefined ? undefined : Math.ceil(ttlMs / 1000),
    delayS: delayMs === undefined ? undefined : delayMs / 1000,
    at: at instanceof Date ? at.toISOString() : toJsonValue(at),
    idempotencyKey: toJsonValue(idempotencyKey),
    replacement: toReplacement(merged),
  };
}

/** Encodes a value, or throws if JSON would lose part of it. The error calls the value `root`. */
export function encodeJson(json: unknown, root = "json"): string {
  const text = JSON.stringify(json);
  const loss = findLoss(json, false);
  if (loss) throw new TypeError(`JSON cannot represent the ${loss.what} at ${root}${loss.path}; convert it first`);
  return text;
}

function withOptions(message: Outgoing, options?: MessageOptions): Outgoing {
  if (!options) return message;
  for (const name of MESSAGE_OPTIONS) {
    const value = options[name];
    if (value === undefined || value === null || value === message[name]) continue;
    if (message[name] === undefined) message = { ...message, [name]: value };
    else warnOnce(`ignoring the publish option "${name}", which the message also sets`);
  }
  return message;
}

/** Returns a value as a node reads it from JSON, where `toJSON` applies and null means absent. */
function toJsonValue(value: unknown): unknown {
  if (value === undefined || typeof value === "string") return value;
  return JSON.parse(JSON.stringify(value) ?? "null") ?? undefined;
}

/** Returns the JSON text of a message in a batch or a transaction. */
export function encodeMessage(
  caller: Caller,
  { data, json, key, headers, ttlS, delayS, at, replacement, encrypted }: MessageFields,
  { topic, idempotencyKey }: { topic?: string; idempotencyKey?: unknown },
): string {
  if (caller.encryption && !encrypted) throw new Error("internal error: a message was not encrypted");
  const text = JSON.stringify({
    topic,
    payload: typeof data === "string" ? data : undefined,
    base64: data instanceof Uint8Array ? data.toBase64() : undefined,
    content_type: encrypted === "json" ? "application/json" : undefined,
    key,
    headers,
    ttl_s: ttlS,
    delay_s: delayS,
    at,
    idempotency_key: idempotencyKey,
    ...replacement,
  });
  return json === undefined ? text : `{"json":${json},${text.slice(1)}`;
}

/** Publishes JSON batches. Every message has an idempotency key, so a retry stores no copy. */
export class Publisher {
  // Nodes recognize a generated key by its first six digits, and do not keep it as a job id.
  readonly #keyPrefix = `ffe5c1${randomHex(9)}`;
  #keysCount = 0;

  constructor(readonly caller: Caller) {}

  /** Returns an idempotency key that no other message has. */
  generateKey(): string {
    return this.#keyPrefix + (this.#keysCount++).toString(36);
  }

  /** Encodes a message, with a generated key unless it has its own. */
  encode(fields: MessageFields, generatedKey?: string): Encoded {
    const idempotencyKey = fields.idempotencyKey ?? generatedKey ?? this.generateKey();
    return { text: encodeMessage(this.caller, fields, { idempotencyKey }), idempotencyKey };
  }

  /** Publishes encoded messages in order, and returns the receipt or error of each. */
  async publish(
    topic: string, messages: Encoded[], options: PublishOptions, observer?: PublishObserver,
  ): Promise<Result[]> {
    const results: Result[] = [];
    for (let start = 0, end = 0; start < messages.length; start = end) {
      let length = messages[end++]!.text.length;
      while (end < messages.length && end - start < BATCH_MESSAGES_MAX) {
        length += messages[end]!.text.length;
        if (length > BATCH_LENGTH_MAX) break;
        end++;
      }
      const onRetry = (error: SprawlError, settled: [number, Result][]) =>
        observer?.onRetry(error, new Map(settled.map(([index, result]) => [start + index, result])));
      results.push(...(await this.#publishBatch(topic, messages.slice(start, end), options, onRetry)));
    }
    return results;
  }

  async #publishBatch(
    topic: string,
    messages: Encoded[],
    options: PublishOptions,
    reportRetry: (error: SprawlError, settled: [number, Result][]) => void,
  ): Promise<Result[]> {
    const path = `/v1/topics/${segment(topic, "topic name")}/messages`;
    const headers: Record<string, string> = {
      "Content-Type": "application/vnd.sprawl.messages+json",
    };
    if (options.durability) headers["Sprawl-Durability"] = options.durability;
    if (options.continues) headers.Prefer = `continues=${encodeURIComponent(options.continues)}`;
    const call = { headers, signal: options.signal, isPublish: true };
    const results = new Array<Result>(messages.length);
    let pending = messages.map((_, index) => index);
    let isUnknown = false;
    const attempt = async (url: string, leftMs: number, ageMs?: number) => {
      const body = `{"messages":[${pending.map((index) => messages[index]!.text).join(",")}]}`;
      const response = await this.caller.send<{ results?: (Receipt | Problem)[] }>(
        "POST", url + path, body, leftMs, asResend(call, ageMs),
      );
      if (response?.results?.length !== pending.length) {
        throw badAnswer(`the response does not have ${pending.length} results`);
      }
      response.results.forEach((item, at) => {
        const { idempotencyKey } = messages[pending[at]!]!;
        const result = "code" in item ? new SprawlError(item) : { ...item, duplicate: !!item.duplicate, idempotencyKey };
        if (isUnknown && result instanceof SprawlError) result.outcome = "unknown";
        results[pending[at]!] = result as Result;
      });
      pending = pending.filter((index) => (results[index] as SprawlError).retryable);
      const errors = pending.map((index) => results[index] as SprawlError);
      if (errors.length) throw errors.find((error) => error.outcome === "unknown") ?? errors[0];
    };
    try {
      const onRetry = (error: SprawlError) => {
        isUnknown = error.outcome === "unknown";
        const retried = new Set(pending);
        reportRetry(error, [...results.entries()].filter(([index]) => !retried.has(index)));
      };
      await this.caller.retry(attempt, { ...call, onRetry });
    } catch (error) {
      if (!(error instanceof SprawlError)) throw error;
      for (const index of pending) results[index] = error;
    }
    return results;
  }
}
