import { warnOnce } from "./reporting.js";

/** Throws unless `options` is an object that sets only the `known` options of `method`. */
export function checkOptions(method: string, options: unknown, known: readonly string[]): void {
  if (!isObject(options)) throw new TypeError(`${method} options must be an object, not ${typeName(options)}`);
  const [name] = unknownNames(options, known);
  if (name !== undefined) throw new TypeError(`unknown ${method} option "${name}"; use ${known.join(", ")}`);
}

/**
 * Like `checkOptions`, for the methods that accept any options in version 0.3.0. It throws only for
 * misplaced encryption keys, because ignoring them would publish plaintext.
 */
export function warnUnknownOptions(method: string, options: unknown, known: readonly string[]): void {
  if (options === undefined || options === null) return;
  if (!isObject(options)) return warnOnce(`ignoring ${method} options of type ${typeName(options)}; pass an object`);
  const names = unknownNames(options, known);
  if (!names.length) return;
  if (hasEncryptionKeys(options) || names.some((name) => hasEncryptionKeys(options[name]))) {
    throw new TypeError(
      `misplaced encryption keys in the ${method} options; use new Client(urls, { encryption: new Encryption(keys) })`,
    );
  }
  for (const name of names) warnOnce(`ignoring unknown ${method} option "${name}"; use ${known.join(", ")}`);
}

function unknownNames(options: Record<string, unknown>, known: readonly string[]): string[] {
  return Object.keys(options).filter((name) => !known.includes(name) && options[name] !== undefined);
}

/** Returns whether a value is an `Encryption` or its options. */
function hasEncryptionKeys(value: unknown): boolean {
  if (!isObject(value)) return false;
  // An application's own `recipients` may be email addresses.
  const isKey = (key: unknown) => ArrayBuffer.isView(key) || (typeof key === "string" && key.includes("-----BEGIN"));
  return value.isEncryption === true || [value.recipients, value.privateKeys].flat().some(isKey);
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Warns unless an optional value is one of `choices`. */
export function warnUnknownChoice(name: string, value: unknown, choices: readonly unknown[]): void {
  if (value !== undefined && !choices.includes(value)) warnOnce(`${name} should be ${choices.join(" or ")}`);
}

/** Throws unless a value is a function or falsy, as from `isVerbose && log`. */
export function checkCallback(name: string, value: unknown): void {
  if (!value || typeof value === "function") return;
  throw new TypeError(`${name} must be a function, not ${typeName(value)}`);
}

/** Converts a `Map` or `Headers`, whose entries JSON and the spread syntax would omit. */
export function headersToObject<T>(headers: T): T {
  if (headers === undefined || !["Map", "Headers"].includes(typeName(headers))) return headers;
  return Object.fromEntries(headers as Iterable<[string, unknown]>) as T;
}

/** Returns a value's built-in type, such as `Map`. Unlike `instanceof`, it works across realms. */
export function typeName(value: unknown): string {
  return Object.prototype.toString.call(value).slice(8, -1);
}

/** Spells a start position that is a date or time as `time:TIME`, and leaves others unchanged. */
export function canonicalPosition(position: string): string {
  return typeof position === "string" ? position.replace(/^(?:@|time:)?(?=\d{4}-\d\d-\d\d)/i, "time:") : position;
}
