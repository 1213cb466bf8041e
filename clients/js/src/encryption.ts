/**
 * The entry point `sprawl-client/encryption`, which needs the optional dependency `@hpke/core`.
 * The rest of the package imports only its types.
 */
import { parseKeys } from "./encryption-keys.js";
import type { KeySource } from "./encryption-keys.js";
import { Decryptor, Encryptor, isEnvelope } from "./envelope.js";
import { invalid, SprawlError } from "./errors.js";

export type { KeySource };

export interface EncryptionOptions {
  /** Public keys that can decrypt published messages. Required for publishing. */
  recipients?: KeySource | readonly KeySource[];
  /** Current and previous private keys. Required for consuming. */
  privateKeys?: KeySource | readonly KeySource[];
  /** Also accept unencrypted messages when consuming. */
  allowPlaintext?: boolean;
  /** Also accept tombstones, which have no payload to encrypt. */
  allowTombstones?: boolean;
}

const encoder = new TextEncoder();

/**
 * The keys with which a client encrypts and decrypts payloads. Clients can share an instance.
 *
 * Import it from `sprawl-client/encryption`, which needs the optional dependency `@hpke/core`.
 */
export class Encryption {
  /** @internal Unlike `instanceof`, this works across the ESM and CommonJS builds. */
  readonly isEncryption = true;
  readonly #encryptor?: Encryptor;
  readonly #decryptor: Decryptor;
  readonly #hasPrivateKeys: boolean;
  readonly #allowPlaintext: boolean;
  readonly #allowTombstones: boolean;

  constructor(options: EncryptionOptions) {
    const { recipients = [], privateKeys = [], allowPlaintext = false, allowTombstones = false, ...others } = options;
    const [unknown] = Object.keys(others);
    if (unknown !== undefined) throw new TypeError(`unknown encryption option "${unknown}"`);
    // The string "false" must not enable it.
    if (typeof allowPlaintext !== "boolean") throw new TypeError("allowPlaintext must be a boolean");
    if (typeof allowTombstones !== "boolean") throw new TypeError("allowTombstones must be a boolean");
    if (!globalThis.crypto?.subtle) {
      throw invalid("encryption needs Web Crypto, which browsers offer only on https:// pages and localhost");
    }
    const [publicKeys, ownKeys] = [parseKeys(recipients, "public"), parseKeys(privateKeys, "private")];
    if (!publicKeys.length && !ownKeys.length) throw invalid("Encryption needs recipients, privateKeys or both");
    if (publicKeys.length) this.#encryptor = new Encryptor(publicKeys);
    this.#decryptor = new Decryptor(ownKeys);
    this.#hasPrivateKeys = ownKeys.length > 0;
    this.#allowPlaintext = allowPlaintext;
    this.#allowTombstones = allowTombstones;
  }

  /** Encrypts the payload of a message with the partitioning key `key`. A client does this itself. */
  async encrypt(data: string | Uint8Array, key?: string | Uint8Array): Promise<Uint8Array> {
    this.checkPublisher();
    return this.#encryptor!.encrypt(toBytes(data, "payload"), toBytes(key ?? "", "key"));
  }

  /**
   * Decrypts a payload that did not come through a client, such as a webhook body.
   *
   * Rejects with `decryption_failed` if no private key matches, or if it is altered or unencrypted.
   */
  async decrypt(data: Uint8Array, key?: string | Uint8Array): Promise<Uint8Array> {
    return this.decryptMessage(data, key, undefined);
  }

  /** @internal */
  async decryptMessage(
    data: Uint8Array,
    key: string | Uint8Array | undefined,
    id?: string,
    isTombstone = false,
  ): Promise<Uint8Array> {
    const [stored, messageKey] = [toBytes(data, "payload"), toBytes(key ?? "", "key")];
    const fail = (cause: string): never => {
      const detail = `cannot decrypt ${id ? `message ${id}` : "the message"}: ${cause}`;
      throw new SprawlError({ code: "decryption_failed", detail, id });
    };
    if (isEnvelope(stored)) {
      return this.#decryptor.decrypt(stored, messageKey).catch((error: Error) => fail(error.message));
    }
    if (this.#allowPlaintext) return stored;
    if (!isTombstone) return fail("it is not encrypted; to accept it, set allowPlaintext");
    return this.#allowTombstones ? new Uint8Array() : fail("it is a tombstone; to accept it, set allowTombstones");
  }

  /** @internal */
  checkPublisher(): void {
    if (this.#encryptor) return;
    throw invalid(
      "cannot publish: Encryption has no recipients; add their public keys, " +
        "or use a client without encryption to publish plaintext",
    );
  }

  /** @internal */
  checkConsumer(): void {
    if (!this.#hasPrivateKeys) throw invalid("cannot consume: Encryption has no privateKeys");
  }
}

/** Returns a copy, so that the caller can reuse its buffer. */
function toBytes(value: string | Uint8Array, what: string): Uint8Array<ArrayBuffer> {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice();
  if (typeof value !== "string") throw invalid(`the ${what} must be a string or a Uint8Array`);
  if (/\p{Cs}/u.test(value)) throw invalid(`the ${what} contains an unpaired surrogate, which UTF-8 cannot encode`);
  return encoder.encode(value);
}
