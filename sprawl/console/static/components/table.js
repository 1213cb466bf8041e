import { html } from "../lib/preact.js";
import { withQuery } from "../lib/router.js";

export const headings = (columns) =>
  columns.map(([title, , kind]) => html`<th class=${kind}>${title}</th>`);

export const cells = (columns, row) =>
  columns.map(([title, cell, kind]) => html`<td class=${kind} data-label=${title}>${cell(row)}</td>`);

/** Show `rows`, or the children if there are none. A column is [heading, cell(row), class]. */
export function Table({ columns, rows, rowProps, children }) {
  if (!rows.length) return children;
  return html`
    <div class="scroll">
      <table>
        <thead><tr>${headings(columns)}</tr></thead>
        <tbody>
          ${rows.map((row) => html`<tr ...${rowProps?.(row)}>${cells(columns, row)}</tr>`)}
        </tbody>
      </table>
    </div>`;
}

/** Link to the first and the next page through the `page` query parameter. */
export function Pager({ query, next }) {
  if (!next && !query.page) return null;
  const href = (page) => withQuery({ ...query, page });
  return html`
    <nav class="pager" aria-label="Pages">
      ${query.page && html`<a class="button" href=${href("")}>First page</a>`}
      ${next && html`<a class="button" href=${href(next)}>Next page</a>`}
    </nav>`;
}
