// @ts-check
// Lists the headers of a message, and matches them against the text of a search.
import { parseBytes, parseHeaders, splitHeader } from "./notation.js";

/**
 * @import { Header, Message } from "./types.js"
 * @import { Bytes } from "./notation.js"
 * @typedef {[name: string, value?: Bytes]} Condition Without a value, it matches any value.
 * @typedef {{all: Condition[], any: Condition[]}} HeaderFilter
 */

/**
 * Return every header in order. `headers` has only the first value of a name.
 * @type {(message: Message) => Header[]}
 */
export const headersOf = (message) => message.header_list ?? Object.entries(message.headers ?? {});

/**
 * Parse "name", "name: value", "name=value" or a JSON object.
 *
 * Names can contain ":", so text such as "a:b" matches both the header "a:b" and the header "a" with
 * the value "b".
 * @param {string} typed
 * @returns {HeaderFilter}
 */
export function parseHeaderFilter(typed) {
  const text = typed.trim();
  if (!text || text.startsWith("{")) return { all: Object.entries(parseHeaders(text)), any: [] };
  /** @type {Condition[]} */
  const readings = splitHeader(text).map(([name, value]) => [name, parseBytes(value)]);
  const mayBeName = !/:\s|=/.test(text);
  if (readings.length === 1 && !mayBeName) return { all: readings, any: [] };
  return { all: [], any: [[text], ...readings] };
}

/**
 * Return whether the node can apply a condition. It needs a value that is text.
 * @type {(condition: Condition) => boolean}
 */
const isForNode = ([, value]) => Boolean(value) && typeof value !== "object";

/**
 * Return the query parameters with which the node applies its part of a filter.
 * @type {(filter: HeaderFilter) => Record<string, Bytes | undefined>}
 */
export const headerQuery = ({ all }) => Object.fromEntries(all.filter(isForNode).map(([name, value]) => [`header.${name}`, value]));

/**
 * Return whether the node can return messages that do not match.
 * @type {(filter: HeaderFilter) => boolean}
 */
export const needsBrowser = ({ all, any }) => any.length > 0 || !all.every(isForNode);

/** @type {(a: Bytes, b: Bytes) => boolean} */
const isEqual = (a, b) => (typeof a === "object" && typeof b === "object" ? a.base64 === b.base64 : a === b);

/**
 * Apply the part of a filter that the node cannot. As there, a name matches in any case.
 * @param {HeaderFilter} filter
 * @param {Message} message
 * @returns {boolean}
 */
export function matchesHeaders({ all, any }, message) {
  /** @type {(condition: Condition) => boolean} */
  const has = ([name, value]) => headersOf(message).some(([otherName, otherValue]) =>
    otherName.toLowerCase() === name.toLowerCase() && (value === undefined || isEqual(value, otherValue ?? "")));
  return all.every((one) => isForNode(one) || has(one)) && (!any.length || any.some(has));
}
