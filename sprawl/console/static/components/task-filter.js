// @ts-check
// The links that limit a page to one task, and that remove the limit.
import { html } from "../lib/preact.js";
import { withQuery } from "../lib/router.js";

/** @import { Query } from "../lib/types.js" */

/** @type {(task: string, query: Query) => unknown} */
export const taskLink = (task, query) => html`
  <a href=${withQuery({ ...query, task, page: "" })} title="Show only the task ${task}"
    onClick=${(/** @type {Event} */ event) => event.stopPropagation()}>${task}</a>`;

/** @param {{query: Query}} props */
export function TaskFilter({ query }) {
  return query.task && html`
    <p class="task-filter">
      Only the task <code>${query.task}</code>. <a href=${withQuery({ ...query, task: "", page: "" })}>Show all tasks</a>
    </p>`;
}
