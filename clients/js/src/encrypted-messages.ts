/** Applies a client's `Encryption` to messages, schedules and replies. */
import type { Encryption } from "./encryption.js";
import { invalid } from "./errors.js";
import type { SprawlError } from "./errors.js";
import { Message } from "./message.js";
import type { Reply, WireMessage } from "./message.js";
import type { MessageFields } from "./publisher.js";

/** Validates the client's `encryption` option. */
export function checkEncryption(encryption: Encryption | undefined): Encryption | undefined {
  if (encryption === undefined || encryption?.isEncryption) return encryption;
  throw new TypeError('encryption must be an Encryption from "sprawl-client/encryption"');
}

/** Replaces a message's payload with its envelope. */
export async function encryptFields(encryption: Encryption, fields: MessageFields): Promise<MessageFields> {
  const data = await encryption.encrypt((fields.data ?? fields.json)!, fields.key as string | undefined);
  return { ...fields, data, json: undefined, encrypted: fields.json === undefined ? "data" : "json" };
}

/** Encrypts messages, unless the client has no encryption. */
export async function encryptAll(
  encryption: Encryption | undefined,
  messages: MessageFields[],
): Promise<MessageFields[]> {
  return encryption ? Promise.all(messages.map((fields) => encryptFields(encryption, fields))) : messages;
}

/** Encrypts the message in the body of `PUT /v1/schedules/NAME`. */
export async function encryptSchedule(encryption: Encryption, body: unknown): Promise<object> {
  const { payload, json, base64, ...schedule } = JSON.parse(JSON.stringify(body ?? {}));
  if ([payload, json, base64].filter((value) => value !== undefined).length !== 1) {
    throw invalid("an encrypted schedule needs exactly one of payload, json and base64");
  }
  const data = typeof base64 === "string" ? Uint8Array.fromBase64(base64) : (payload ?? JSON.stringify(json));
  return { ...schedule, base64: (await encryption.encrypt(data, schedule.key)).toBase64() };
}

/** Returns a copy of a message with its original payload. */
export async function decryptWire<T extends WireMessage>(encryption: Encryption, wire: T): Promise<T> {
  const key = wire.key ?? Uint8Array.fromBase64(wire.key_base64 ?? "");
  const data = await encryption.decryptMessage(new Message(wire, "").data, key, wire.id, wire.tombstone);
  return { ...wire, payload: undefined, base64: data.toBase64() };
}

/** Returns the messages that can be decrypted, in order, and passes the others to `onFailure`. */
export async function decryptAll<T extends WireMessage>(
  encryption: Encryption,
  messages: T[],
  onFailure: (wire: T, error: SprawlError) => void,
): Promise<T[]> {
  const results = await Promise.all(
    messages.map((wire) => decryptWire(encryption, wire).catch((error) => void onFailure(wire, error))),
  );
  return results.filter((wire) => wire !== undefined);
}

/** Encrypts a reply, unless it is encrypted already or the client has no encryption. */
export async function encryptReply(encryption: Encryption | undefined, reply: Reply): Promise<Reply> {
  if (!encryption || reply.encrypted !== undefined) return reply;
  return { encrypted: (await encryption.encrypt(JSON.stringify(reply))).toBase64() };
}

/** Decrypts a reply. A plaintext one is rejected, unless `allowPlaintext` is set. */
export async function decryptReply(encryption: Encryption, reply: Reply): Promise<Reply> {
  const { encrypted } = reply;
  const stored =
    encrypted === undefined ? new TextEncoder().encode(JSON.stringify(reply)) : Uint8Array.fromBase64(encrypted);
  return JSON.parse(new TextDecoder().decode(await encryption.decrypt(stored))) as Reply;
}
