// @ts-check
// Sorts lists in the browser. The `sort` query parameter names a column, with "-" for descending.

/** @import { Page, Query } from "./types.js" */

/**
 * A column of `Table`, optionally with the row property by which it sorts.
 * @template T
 * @typedef {[heading: string, cell: (row: T) => unknown, className?: string, sortKey?: string]} Column
 */

export const SORTED_ROWS_MAX = 1000;

const collator = new Intl.Collator("en-US", { numeric: true });

/**
 * Return the rows in the order `sort`. Rows without a value come last.
 * @template {object} T
 * @param {T[]} rows
 * @param {string | undefined} sort
 * @returns {T[]}
 */
export function sortRows(rows, sort) {
  if (!sort) return rows;
  const key = sort.replace(/^-/, "");
  const direction = key === sort ? 1 : -1;
  return rows.toSorted((first, second) => {
    const [a, b] = [first, second].map((row) => Reflect.get(row, key) ?? null);
    if (a === null || b === null) return Number(a === null) - Number(b === null);
    return direction * (typeof a === "string" ? collator.compare(a, String(b)) : Number(a) - Number(b));
  });
}

/**
 * Load one page of a list. The node cannot sort, so a sorted page is cut from the first
 * `SORTED_ROWS_MAX` rows, and `query.page` is then an index instead of a token.
 * @template {object} T
 * @param {(range: {limit: number, page?: string}) => Promise<Page<T>>} load
 * @param {Query} query
 * @param {number} size
 * @returns {Promise<Page<T> & {isPartlySorted?: boolean}>}
 */
export async function loadSortedPage(load, { sort, page }, size) {
  if (!sort) return load({ limit: size, page });
  const { items, next, incomplete } = await load({ limit: SORTED_ROWS_MAX });
  const end = Math.max(0, Number(page) || 0) + size;
  return {
    items: sortRows(items, sort).slice(end - size, end),
    next: end < items.length ? String(end) : null,
    incomplete,
    isPartlySorted: Boolean(next),
  };
}
