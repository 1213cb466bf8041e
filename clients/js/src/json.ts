/** Finds the parts of a value that `JSON.stringify` would silently drop or change. */
import { typeName } from "./options.js";

const LOSSY_TYPES =
  /(Map|Set|Function|Generator|Iterator|\d\w*Array|ArrayBuffer|Stream)$|^(Symbol|Promise|Error|RegExp|DataView|Blob|File|Headers|Response)$/;

/** A value that JSON cannot represent. */
export interface Loss {
  /** Its type, or the number itself. */
  what: string;
  /** Its place in the encoded value, such as `.items[2]`. */
  path: string;
}

/**
 * Returns the first part of a value that JSON would lose. An undefined property counts as absent. Call
 * `JSON.stringify` first, which rejects cycles. This is several times as fast as a replacer function.
 */
export function findLoss(value: unknown, allowsUndefinedItems: boolean): Loss | undefined {
  if (typeof value === "object" && value !== null && "toJSON" in value && typeof value.toJSON === "function") {
    if (value instanceof Date) return undefined;
    value = value.toJSON();
  }
  if (typeof value === "number") return Number.isFinite(value) ? undefined : { what: `${value}`, path: "" };
  if (typeof value === "function" || typeof value === "symbol") return { what: typeName(value), path: "" };
  if (typeof value !== "object" || value === null) return undefined;
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) {
      const item: unknown = value[index];
      const isLost = item === undefined && !allowsUndefinedItems;
      const loss = isLost ? { what: "undefined", path: "" } : findLoss(item, allowsUndefinedItems);
      if (loss) return { ...loss, path: `[${index}]${loss.path}` };
    }
    return undefined;
  }
  if (value.constructor !== Object && LOSSY_TYPES.test(typeName(value))) return { what: typeName(value), path: "" };
  for (const name of Object.keys(value)) {
    const loss = findLoss((value as Record<string, unknown>)[name], allowsUndefinedItems);
    if (loss) return { ...loss, path: `.${name}${loss.path}` };
  }
  return undefined;
}
