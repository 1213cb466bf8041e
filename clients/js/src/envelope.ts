/**
 * Encrypts and decrypts payloads in the envelope format of `docs/design/formats.md`.
 * HPKE is too slow to run per message, so one wrapped data key serves many messages.
 */
import { Aes256Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from "@hpke/core";

import { invalid } from "./errors.js";

const RECIPIENTS_MAX = 255;
// Far below the 2**32 messages that AES-GCM allows per key with random nonces.
const DATA_KEY_MESSAGES_MAX = 2 ** 20;
const DATA_KEY_AGE_MS_MAX = 300_000;
const CACHED_DATA_KEYS_MAX = 1024;

const MAGIC = Uint8Array.of(0xff, ...new TextEncoder().encode("SPRAWLE"));
const VERSION = 1;
const ENTRIES_START = MAGIC.length + 2;
const KEY_ID_BYTES = 8;
const WRAPPED_KEY_START = KEY_ID_BYTES + 32;
const ENTRY_BYTES = WRAPPED_KEY_START + 48;
const NONCE_BYTES = 12;
const TAG_BYTES = 16;
const HPKE_INFO = new TextEncoder().encode("sprawl data key v1");

const suite = new CipherSuite({ kem: new DhkemX25519HkdfSha256(), kdf: new HkdfSha256(), aead: new Aes256Gcm() });

interface DataKey {
  header: Uint8Array;
  key: CryptoKey;
}

export function isEnvelope(data: Uint8Array): boolean {
  return MAGIC.every((byte, index) => data[index] === byte);
}

/** Encrypts payloads to a fixed set of recipients. */
export class Encryptor {
  readonly #recipients: Uint8Array[];
  #dataKey?: Promise<DataKey>;
  #messagesCount = 0;
  #createdMs = 0;

  constructor(recipients: Uint8Array[]) {
    if (recipients.length > RECIPIENTS_MAX) {
      throw invalid(`${recipients.length} recipients exceed the limit of ${RECIPIENTS_MAX}`);
    }
    this.#recipients = recipients;
  }

  async encrypt(payload: Uint8Array<ArrayBuffer>, messageKey: Uint8Array): Promise<Uint8Array> {
    const { header, key } = await this.#reserveDataKey();
    const iv = crypto.getRandomValues(new Uint8Array(NONCE_BYTES));
    const algorithm = { name: "AES-GCM", iv, additionalData: concat(header, messageKey) };
    return concat(header, iv, new Uint8Array(await crypto.subtle.encrypt(algorithm, key, payload)));
  }

  #reserveDataKey(): Promise<DataKey> {
    const nowMs = performance.now();
    const isExpired = nowMs - this.#createdMs >= DATA_KEY_AGE_MS_MAX;
    if (!this.#dataKey || isExpired || this.#messagesCount >= DATA_KEY_MESSAGES_MAX) {
      [this.#dataKey, this.#messagesCount, this.#createdMs] = [this.#newDataKey(), 0, nowMs];
    }
    this.#messagesCount++;
    return this.#dataKey;
  }

  async #newDataKey(): Promise<DataKey> {
    const raw = crypto.getRandomValues(new Uint8Array(32));
    const entries: Uint8Array[] = [];
    for (const recipient of this.#recipients) {
      const id = await keyId(recipient);
      try {
        const recipientPublicKey = await suite.kem.deserializePublicKey(recipient);
        const { enc, ct } = await suite.seal({ recipientPublicKey, info: HPKE_INFO }, raw);
        entries.push(concat(id, new Uint8Array(enc), new Uint8Array(ct)));
      } catch (error) {
        throw invalid(`cannot encrypt to public key ${id.toHex()}: ${error}`);
      }
    }
    return {
      header: concat(MAGIC, Uint8Array.of(VERSION, entries.length), ...entries),
      key: await crypto.subtle.importKey("raw", raw, "AES-GCM", false, ["encrypt"]),
    };
  }
}

/** Decrypts envelopes that are addressed to any of a set of private keys. */
export class Decryptor {
  readonly #rawKeys: Uint8Array[];
  #keysById?: Promise<Map<string, CryptoKey>>;
  // By recipient entry, in order of last use.
  readonly #dataKeys = new Map<string, Promise<CryptoKey>>();

  constructor(privateKeys: Uint8Array[]) {
    this.#rawKeys = privateKeys;
  }

  /** Returns the payload, or throws an error whose message is the cause. */
  async decrypt(envelope: Uint8Array<ArrayBuffer>, messageKey: Uint8Array): Promise<Uint8Array> {
    const [version = VERSION, count = 0] = envelope.subarray(MAGIC.length, ENTRIES_START);
    if (version !== VERSION) throw new Error(`this client does not support envelope version ${version}`);
    const nonceStart = ENTRIES_START + count * ENTRY_BYTES;
    const bodyStart = nonceStart + NONCE_BYTES;
    if (!count || envelope.length < bodyStart + TAG_BYTES) throw new Error("its envelope is truncated or malformed");
    const header = envelope.subarray(0, nonceStart);
    const dataKey = this.#findDataKey(header, await (this.#keysById ??= importPrivateKeys(this.#rawKeys)));
    const iv = envelope.subarray(nonceStart, bodyStart);
    const algorithm = { name: "AES-GCM", iv, additionalData: concat(header, messageKey) };
    try {
      return new Uint8Array(await crypto.subtle.decrypt(algorithm, await dataKey, envelope.subarray(bodyStart)));
    } catch {
      throw new Error("its payload or key was altered after encryption");
    }
  }

  #findDataKey(header: Uint8Array, keys: Map<string, CryptoKey>): Promise<CryptoKey> {
    const ids: string[] = [];
    for (let at = ENTRIES_START; at < header.length; at += ENTRY_BYTES) {
      const id = header.subarray(at, at + KEY_ID_BYTES).toHex();
      const privateKey = keys.get(id);
      if (privateKey) return this.#cachedDataKey(header.subarray(at, at + ENTRY_BYTES), privateKey);
      ids.push(id);
    }
    throw new Error(
      `no matching private key (encrypted to ${formatIds(ids)}; this client has ${formatIds([...keys.keys()])})`,
    );
  }

  #cachedDataKey(entry: Uint8Array, privateKey: CryptoKey): Promise<CryptoKey> {
    const name = entry.toBase64();
    const dataKey = this.#dataKeys.get(name) ?? unwrapDataKey(entry, privateKey);
    this.#dataKeys.delete(name);
    this.#dataKeys.set(name, dataKey);
    if (this.#dataKeys.size > CACHED_DATA_KEYS_MAX) this.#dataKeys.delete(this.#dataKeys.keys().next().value!);
    return dataKey;
  }
}

async function unwrapDataKey(entry: Uint8Array, recipientKey: CryptoKey): Promise<CryptoKey> {
  const enc = entry.slice(KEY_ID_BYTES, WRAPPED_KEY_START);
  const raw = await suite.open({ recipientKey, enc, info: HPKE_INFO }, entry.slice(WRAPPED_KEY_START));
  return crypto.subtle.importKey("raw", raw, "AES-GCM", false, ["decrypt"]);
}

async function importPrivateKeys(rawKeys: Uint8Array[]): Promise<Map<string, CryptoKey>> {
  const keys = new Map<string, CryptoKey>();
  for (const raw of rawKeys) {
    const key = await suite.kem.deserializePrivateKey(raw.slice());
    const { x: publicKey = "" } = await crypto.subtle.exportKey("jwk", key);
    const id = await keyId(Uint8Array.fromBase64(publicKey, { alphabet: "base64url" }));
    keys.set(id.toHex(), key);
  }
  return keys;
}

async function keyId(publicKey: Uint8Array): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest("SHA-256", publicKey.slice()), 0, KEY_ID_BYTES);
}

function formatIds(ids: string[]): string {
  const listed = ids.slice(0, 8).join(", ") || "none";
  return ids.length <= 8 ? listed : `${listed} and ${ids.length - 8} more`;
}

function concat(...parts: Uint8Array[]): Uint8Array<ArrayBuffer> {
  const joined = new Uint8Array(parts.reduce((sum, { length }) => sum + length, 0));
  let at = 0;
  for (const part of parts) {
    joined.set(part, at);
    at += part.length;
  }
  return joined;
}
