type Binary = { base64: string };

/** The JSON representation of a message. */
export interface WireMessage {
  id: string;
  topic?: string;
  partition: number;
  offset: number;
  timestamp: string;
  key?: string | null;
  key_base64?: string;
  headers?: Record<string, string | Binary>;
  content_type?: string | null;
  payload?: string | null;
  base64?: string;
  tombstone?: boolean;
  original_idempotency_key?: string | null;
}

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** A stored message. */
export class Message {
  readonly id: string;
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  readonly #wire: WireMessage;

  /** @internal */
  constructor(wire: WireMessage, topic: string) {
    this.id = wire.id;
    this.topic = wire.topic ?? topic;
    this.partition = wire.partition;
    this.offset = wire.offset;
    this.#wire = wire;
  }

  get timestamp(): Date {
    return new Date(this.#wire.timestamp);
  }

  /** The partitioning key. Bytes that are not UTF-8 become U+FFFD. */
  get key(): string | undefined {
    const { key, key_base64 } = this.#wire;
    return key ?? (key_base64 === undefined ? undefined : decoder.decode(Uint8Array.fromBase64(key_base64)));
  }

  /** The first value of each header. Bytes that are not UTF-8 become U+FFFD. */
  get headers(): Record<string, string> {
    return Object.fromEntries(
      Object.entries(this.#wire.headers ?? {}).map(([name, value]) => [
        name,
        typeof value === "string" ? value : decoder.decode(Uint8Array.fromBase64(value?.base64 ?? "")),
      ]),
    );
  }

  get contentType(): string | undefined {
    return this.#wire.content_type ?? undefined;
  }

  /** The key with which a job was deduplicated, which a redrive keeps. A reader does not get it. */
  get idempotencyKey(): string | undefined {
    return this.#wire.original_idempotency_key ?? undefined;
  }

  /** Whether the value is null, which deletes the key from a compacted topic. */
  get isTombstone(): boolean {
    return this.#wire.tombstone ?? false;
  }

  /** The payload, exactly as published. */
  get data(): Uint8Array {
    const { payload, base64 } = this.#wire;
    return base64 === undefined ? encoder.encode(payload ?? "") : Uint8Array.fromBase64(base64);
  }

  /** The payload as text. Bytes that are not UTF-8 become U+FFFD. */
  get text(): string {
    return this.#wire.payload ?? decoder.decode(this.data);
  }

  /** Parses the payload as JSON, ignoring a byte order mark. */
  json<T = unknown>(): T {
    return JSON.parse(this.text.replace(/^\uFEFF/, "")) as T;
  }
}

export function randomHex(bytes: number): string {
  return crypto.getRandomValues(new Uint8Array(bytes)).toHex();
}

export interface Reply {
  json?: unknown;
  base64?: string;
  error?: { type: string; message: string };
  encrypted?: string;
}
