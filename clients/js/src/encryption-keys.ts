/** Reads X25519 keys from PEM text. Errors never quote key material. */
import { invalid } from "./errors.js";

/** The contents of a PEM file, which may hold several keys. */
export type KeySource = string | Uint8Array;

const KEY_BYTES = 32;
// The fixed start of an X25519 key as SubjectPublicKeyInfo and as PKCS #8 (RFC 8410).
const DER_PREFIXES = { public: "302a300506032b656e032100", private: "302e020100300506032b656e04220420" };
const PEM_BLOCK = /-----BEGIN\s([A-Z\s]{1,40})-----([^-]*)-----END\s\1-----/g;

/** Returns the distinct raw keys of one kind. Each source must have at least one. */
export function parseKeys(sources: KeySource | readonly KeySource[], kind: "public" | "private"): Uint8Array[] {
  const keys = [sources].flat().flatMap((source) => {
    const found = parseBlocks(toText(source)).filter((key) => key.kind === kind);
    if (found.length) return found.map(({ raw }) => raw);
    throw invalid(`the key text has no ${kind} key; use the ${kind === "public" ? ".pub" : ".key"} file`);
  });
  return [...new Map(keys.map((key) => [key.toHex(), key])).values()];
}

function toText(source: KeySource): string {
  if (typeof source === "string") return source;
  if (!ArrayBuffer.isView(source)) throw new TypeError("a key must be PEM text, as a string or a Uint8Array");
  return new TextDecoder().decode(source);
}

function parseBlocks(text: string): { kind: string; raw: Uint8Array }[] {
  const blocks = [...text.matchAll(PEM_BLOCK)];
  if ((text.match(/-----(BEGIN|END)/g)?.length ?? 0) !== 2 * blocks.length) {
    throw invalid("the key text contains an incomplete PEM block");
  }
  if (!blocks.length) throw invalid("the key text contains no PEM key; pass a UTF-8 key file's contents, not its path");
  return blocks.map(([, label = "", body = ""], index) => {
    if (label.includes("ENCRYPTED")) {
      throw invalid("the key text is password-protected; decrypt it with `openssl pkey`");
    }
    const kind = label.includes("PRIVATE") ? "private" : "public";
    try {
      // Environment files often spell line breaks as a backslash and an "n".
      const der = Uint8Array.fromBase64(body.replace(/\s|\\[nr]/g, ""));
      if (der.subarray(0, -KEY_BYTES).toHex() === DER_PREFIXES[kind]) return { kind, raw: der.slice(-KEY_BYTES) };
    } catch {
      // Reported below.
    }
    throw invalid(`the key text has no valid X25519 key in PEM block ${index + 1}`);
  });
}
