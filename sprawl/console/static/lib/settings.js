// @ts-check
// Converts between the settings of the API and the text in a form.
import { formatBytes, formatHeaders, parseHeaders, parseText } from "./notation.js";
import * as units from "./units.js";

/**
 * @typedef {object} Codec Converts one kind of value.
 * @property {(text: string) => unknown} parse Throws an Error for invalid text.
 * @property {(value: never) => string} format
 * @property {string} [apiUnit] The unit of the numbers in the API's error messages.
 * @property {number} [rows] The height of a field that has several lines.
 * @property {boolean} [keepsSpaces] Whether leading and trailing spaces are part of the value.
 *
 * @typedef {object} Setting One field of a form.
 * @property {string} path The JSON pointer of the value.
 * @property {string} label
 * @property {Codec} [codec] Defaults to `TEXT`.
 * @property {Record<string, string>} [choices] The label of each value of a drop-down list.
 * @property {unknown} [fallback] The value of an absent setting and of an empty field.
 * @property {string} [zero] What zero means, such as "Unlimited". The field is then empty.
 * @property {string} [placeholder]
 * @property {string} [hint]
 * @property {boolean} [isRequired]
 * @property {boolean} [isAdvanced]
 * @property {boolean} [isWide]
 * @property {(texts: Texts) => boolean} [appliesTo] Hides the field if it returns false.
 *
 * @typedef {Record<string, string>} Texts The text of each field, by path.
 * @typedef {Map<string, unknown>} Changes The new values by path. Undefined removes a value.
 * @typedef {Record<string, unknown>} JsonObject
 */

const ZERO_WORDS = /^(unlimited|none|never|forever|off|no limit)$/i;

/** @type {Codec} */
export const TEXT = { parse: String, format: String };
/** @type {Codec} */
export const BOOLEAN = { parse: (text) => text === "true", format: String };
/** @type {Codec} */
export const COUNT = { parse: units.parseCount, format: (value) => Number(value).toLocaleString("en-US") };
/** @type {Codec} */
export const SIZE = { parse: units.parseSize, format: units.formatSize, apiUnit: "bytes" };
/** @type {Codec} */
export const RATE = { parse: units.parseRate, format: units.formatRate, apiUnit: "messages per second" };
/** @type {Codec} */
export const DURATION = { parse: units.parseDuration, format: units.formatDuration, apiUnit: "seconds" };

/** @type {Codec} */
export const DURATIONS = {
  parse: (text) => text.split(/[,;]/).map((item) => item.trim()).filter(Boolean).map(parseListedDuration),
  format: (/** @type {number[]} */ values) => values.map(units.formatDuration).join(", "),
  apiUnit: "seconds",
};

/** @type {Codec} */
export const NAMES = {
  parse: (text) => text.split(/[\s,;]+/).filter(Boolean),
  format: (/** @type {string[]} */ names) => names.join(", "),
};

/** @type {Codec} */
export const TEXT_KEY = { parse: parseText, format: formatBytes, keepsSpaces: true };
/** @type {Codec} */
export const HEADERS = { parse: parseHeaders, format: formatHeaders, rows: 2 };

/**
 * Parse one item of a list. "1m 30s" is a sum, but "1s 5s" is a list whose commas are missing.
 * @param {string} text
 * @returns {number}
 */
function parseListedDuration(text) {
  const parts = text.split(/(?<=[a-z])\s+(?=[\d.])/i).map(units.parseDuration);
  if (parts.some((part, index) => part >= (parts[index - 1] ?? Infinity))) {
    throw new Error(`Separate the durations in “${text}” with commas`);
  }
  return units.parseDuration(text);
}

/**
 * Return the text that a field starts with.
 * @param {Setting} setting
 * @param {JsonObject} config
 * @returns {string}
 */
export function formatSetting({ path, codec = TEXT, fallback, zero }, config) {
  /** @type {unknown} */
  let value = config;
  for (const name of path.split("/").slice(1)) value = /** @type {JsonObject | undefined} */ (value)?.[name];
  value ??= fallback;
  return value === undefined || (zero && value === 0) ? "" : codec.format(/** @type {never} */ (value));
}

/**
 * Return the value of a field. Throws an Error if the text is invalid.
 * @param {Setting} setting
 * @param {string} typed
 * @returns {unknown}
 */
function parseSetting({ label, codec = TEXT, fallback, zero, isRequired }, typed) {
  const text = codec.keepsSpaces ? typed : typed.trim();
  if (zero && (!text || ZERO_WORDS.test(text))) return 0;
  if (!text && isRequired) throw new Error(`${label} is required`);
  return text ? codec.parse(text) : fallback;
}

/**
 * Parse the fields that the user has edited. The others are left out, so saving never changes them.
 * @param {Setting[]} settings
 * @param {Texts} initial
 * @param {Texts} texts
 * @returns {{changes: Changes, errors: Texts}}
 */
export function readChanges(settings, initial, texts) {
  /** @type {{changes: Changes, errors: Texts}} */
  const result = { changes: new Map(), errors: {} };
  for (const setting of settings.filter((one) => one.appliesTo?.(texts) ?? true)) {
    const text = texts[setting.path] ?? "";
    if (text === initial[setting.path] && (text || !setting.isRequired)) continue;
    try {
      result.changes.set(setting.path, parseSetting(setting, text));
    } catch (error) {
      result.errors[setting.path] = /** @type {Error} */ (error).message;
    }
  }
  return result;
}

/**
 * Return a copy of `config` with `changes` applied.
 * @param {JsonObject} config
 * @param {Changes} changes
 * @returns {JsonObject}
 */
export function applyChanges(config, changes) {
  const result = structuredClone(config);
  for (const [path, value] of changes) {
    const names = path.split("/").slice(1);
    const last = /** @type {string} */ (names.pop());
    let parent = result;
    for (const name of names) parent = /** @type {JsonObject} */ (parent[name] ??= {});
    if (value === undefined) delete parent[last];
    else parent[last] = value;
  }
  return result;
}

/** An error about the field with the JSON pointer `location`, shaped like the API's errors. */
export class FieldError extends Error {
  /**
   * @param {string} location
   * @param {string} message
   */
  constructor(location, message) {
    super(message);
    this.problem = { location };
  }
}

/**
 * Split the "/name" field of a creation form from the other changes.
 * @param {Changes} changes
 * @returns {[string, Changes]}
 */
export function takeName(changes) {
  const name = String(changes.get("/name"));
  // The node would reject these too, but a browser resolves "." and ".." before it sends the URL.
  if (!/^[\w~-]+(\.[\w~-]+)*$/.test(name)) {
    throw new FieldError("/name", `“${name}” is not a name. Use letters, digits, _ and -, with dots between parts`);
  }
  return [name, new Map([...changes].filter(([path]) => path !== "/name"))];
}
