// @ts-check
// Shows keys and header values, so that different ones look different.
import { NONE } from "../lib/format.js";
import { formatKey } from "../lib/notation.js";
import { html } from "../lib/preact.js";

/** @import { KeyFields } from "../lib/notation.js" */

const END_CHARS = 60;

/**
 * Show text with its outer, repeated and unusual spaces marked. Copying it gives the exact text.
 * @param {string} text
 */
export function exactText(text) {
  const parts = text.split(/(^\s+|\s+$|\s{2,}|[^\S ])/);
  return html`<span class="exact">${parts.map((part, index) => (index % 2 ? html`<span class="spaces">${part}</span>` : part))}</span>`;
}

/** @param {KeyFields} fields */
export function wholeKey(fields) {
  const text = formatKey(fields);
  return text === null ? NONE : exactText(text);
}

/**
 * Show a key in a table. A very long one loses its middle, because keys often differ only at the end.
 * @param {KeyFields} fields
 */
export function keyCell(fields) {
  const text = formatKey(fields) ?? "";
  if (text.length <= 2 * END_CHARS) return wholeKey(fields);
  return html`<span title=${text}>${exactText(`${text.slice(0, END_CHARS)}…${text.slice(-END_CHARS)}`)}</span>`;
}
