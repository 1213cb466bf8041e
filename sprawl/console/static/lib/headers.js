// @ts-check
// Lists the headers of a message, and matches them against the text of a search.
import { parseHeaders } from "./settings.js";

/**
 * @import { Header, Message } from "./types.js"
 * @typedef {[name: string, value?: string]} Condition Without a value, it matches any value.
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
  const [, name, value] = text.match(/^([^=]+?)\s*:\s+(.*)$/) ?? text.match(/^([^:=]+?)\s*=\s*(.*)$/) ?? [];
  if (name) return { all: [[name, value]], any: [] };
  /** @type {Condition[]} */
  const splits = [...text.matchAll(/[:=]/g)].map(({ index }) => [text.slice(0, index).trim(), text.slice(index + 1).trim()]);
  return { all: [], any: [[text], ...splits] };
}

/**
 * Return the query parameters with which the node applies its part of a filter. It needs a value.
 * @type {(filter: HeaderFilter) => Record<string, string | undefined>}
 */
export const headerQuery = ({ all }) => Object.fromEntries(all.map(([name, value]) => [`header.${name}`, value]));

/**
 * Return whether the node can return messages that do not match.
 * @type {(filter: HeaderFilter) => boolean}
 */
export const needsBrowser = ({ all, any }) => any.length > 0 || all.some(([, value]) => !value);

/**
 * Apply the part of a filter that the node cannot. As there, a name matches in any case.
 * @param {HeaderFilter} filter
 * @param {Message} message
 * @returns {boolean}
 */
export function matchesHeaders({ all, any }, message) {
  /** @type {(condition: Condition) => boolean} */
  const has = ([name, value]) => headersOf(message).some(([otherName, otherValue]) =>
    otherName.toLowerCase() === name.toLowerCase() && (value === undefined || value === (otherValue ?? "")));
  return all.every((one) => one[1] || has(one)) && (!any.length || any.some(has));
}
