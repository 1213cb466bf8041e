// @ts-check
// The one notation for keys and headers, which every form reads and every table shows.
// "base64:..." stands for the bytes that it encodes. Any other text stands for itself.

/**
 * @typedef {string | {base64: string}} Bytes Text, or else bytes that are not UTF-8.
 * @typedef {{key?: string | null, key_base64?: string}} KeyFields A key in the API.
 * @typedef {[name: string, value: string]} TypedHeader
 */

const PREFIX = "base64:";

/** @type {(base64: string) => Uint8Array} */
export const decodeBase64 = (base64) =>
  Uint8Array.from(atob(base64.replaceAll("-", "+").replaceAll("_", "/")), (char) => char.charCodeAt(0));

/** @type {(data: Uint8Array) => string} */
const encodeBase64 = (data) => btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));

/** @type {(text: string) => string} */
export const base64Of = (text) => encodeBase64(new TextEncoder().encode(text));

/**
 * Parse a key or a header value. Throws an Error if its base64 is invalid.
 * @param {string} typed
 * @returns {Bytes}
 */
export function parseBytes(typed) {
  if (!typed.startsWith(PREFIX)) return typed;
  let data;
  try {
    data = decodeBase64(typed.slice(PREFIX.length));
  } catch (cause) {
    throw new Error(`“${typed}” is not valid base64. For this exact text, enter ${formatBytes(typed)}`, { cause });
  }
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data);
  } catch {
    return { base64: encodeBase64(data) };
  }
}

/**
 * Like `parseBytes`, for a field in which the API accepts only text.
 * @param {string} typed
 * @returns {string}
 */
export function parseText(typed) {
  const value = parseBytes(typed);
  if (typeof value !== "string") throw new Error(`“${typed}” is binary, but this field accepts only UTF-8 text`);
  return value;
}

/**
 * Return what to type for a key or a header value. A field cannot hold a control character.
 * @param {Bytes} value
 * @returns {string}
 */
export function formatBytes(value) {
  if (typeof value !== "string") return PREFIX + value.base64;
  return value.startsWith(PREFIX) || /\p{Cc}/u.test(value) ? PREFIX + base64Of(value) : value;
}

/** @type {(typed: string) => KeyFields} */
export function parseKey(typed) {
  const key = parseBytes(typed);
  return typeof key === "string" ? { key } : { key_base64: key.base64 };
}

/** @type {(fields: KeyFields) => string | null} */
export function formatKey({ key, key_base64: base64 }) {
  if (base64) return formatBytes({ base64 });
  return typeof key === "string" ? formatBytes(key) : null;
}

/**
 * Return every way to read a line as a header. "name: value" and "name=value" have one reading, but
 * "a:b:c" has two, because a name can contain ":".
 * @param {string} line
 * @returns {TypedHeader[]}
 */
export function splitHeader(line) {
  const [, name, value = ""] = line.match(/^([^=]+?)\s*:(?:\s+(.*))?$/) ?? line.match(/^([^:=]+?)\s*=\s*(.*)$/) ?? [];
  if (name) return [[name, value]];
  return [...line.matchAll(/(?<=.)[:=]/g)].map(({ index }) => [line.slice(0, index).trim(), line.slice(index + 1).trim()]);
}

/**
 * Parse one header per line, or a JSON object, whose strings are taken literally.
 * @param {string} text
 * @returns {Record<string, string>}
 */
export function parseHeaders(text) {
  if (text.trim().startsWith("{")) {
    try {
      return JSON.parse(text);
    } catch (error) {
      const { message } = /** @type {Error} */ (error);
      throw new Error(`The headers are not valid JSON: ${message}`, { cause: error });
    }
  }
  const headers = new Map();
  for (const line of text.split("\n").map((one) => one.trim()).filter(Boolean)) {
    const [header, other] = splitHeader(line);
    if (!header) throw new Error(`Header “${line}” must have the form name: value`);
    if (other) throw new Error(`Header “${line}” is ambiguous. Put a colon and a space after its name`);
    const [name, value] = header;
    if (headers.has(name)) throw new Error(`Header “${name}” is given twice`);
    headers.set(name, parseText(value));
  }
  return Object.fromEntries(headers);
}

/**
 * Format headers as lines, or as JSON if lines could not represent them exactly.
 * @param {Record<string, string>} headers
 * @returns {string}
 */
export function formatHeaders(headers) {
  const entries = Object.entries(headers);
  const isPlain = entries.every(([name, value]) =>
    /^[^\s={]+$/.test(name) && /^.*$/.test(value) && value === formatBytes(value).trim());
  return isPlain ? entries.map((entry) => entry.join(": ")).join("\n") : JSON.stringify(headers);
}
