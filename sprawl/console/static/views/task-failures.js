// @ts-check
// The tasks that have failed most in a period, with their most frequent errors.
import { Empty, Loaded, Notice } from "../components/feedback.js";
import { Card, Header } from "../components/page.js";
import { Table } from "../components/table.js";
import { TaskFilter, taskLink } from "../components/task-filter.js";
import { get } from "../lib/api.js";
import { NONE, ago, count, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate, queryString, withQuery } from "../lib/router.js";
import { messageLink } from "./subscription-messages.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Query } from "../lib/types.js"
 *
 * @typedef {{failed: number, expired: number, dead: number, last_at?: string}} Totals
 * @typedef {Totals & {error: string | null, job_id?: string}} ErrorGroup
 * @typedef {Totals & {subscription: string, task: string, errors: ErrorGroup[]}} FailedTask
 * @typedef {{tasks: FailedTask[], omitted_tasks: number, gaps: string[]}} Report
 */

/** Every report searches the index of the period on all nodes. */
const POLL_MS = 30_000;
const DEFAULT_PERIOD_S = "3600";
const PERIODS = { 900: "15 minutes", 3600: "1 hour", 86400: "24 hours", 604800: "7 days" };

/** @type {(totals: Totals) => number} */
const failures = ({ failed, expired }) => failed + expired;

/** @type {(group: ErrorGroup) => unknown} */
function errorOf({ error, failed, expired, job_id: jobId }) {
  if (error !== null) return html`<div class="excerpt" title=${error}>${error}</div>`;
  const reason = expired && !failed ? "Lease expired" : "No reason";
  return html`<span class="muted">${jobId ? reason : "Other errors"}</span>`;
}

/**
 * Return the listed errors of a task, and a row for its remaining failures.
 * @param {FailedTask} task
 * @returns {ErrorGroup[]}
 */
function rowsOf(task) {
  /** @type {(name: "failed" | "expired" | "dead") => number} */
  const rest = (name) => task.errors.reduce((left, group) => left - group[name], task[name]);
  const others = { error: null, failed: rest("failed"), expired: rest("expired"), dead: rest("dead") };
  return failures(others) || others.dead ? [...task.errors, others] : task.errors;
}

/** @param {{found: FailedTask, query: Query}} props */
function Task({ found, query }) {
  const { subscription, task, dead } = found;
  /** @type {(tab: string) => string} */
  const listing = (tab) => link("subscriptions", subscription, tab) + queryString({ task });
  /** @type {Column<ErrorGroup>[]} */
  const columns = [
    ["Error", errorOf, "wrap"],
    ["Failures", (group) => count(failures(group)), "number"],
    ["Dead", (group) => count(group.dead), "number"],
    ["Latest job", ({ job_id: id }) => (id ? messageLink(subscription, id) : NONE)],
    ["Last seen", ({ last_at: at }) => (at ? ago(at) : NONE), "number muted"],
  ];
  const actions = html`
    <a class="button" href=${listing("messages")}>Jobs</a>
    ${dead > 0 && html`<a class="button" href=${listing("dead-letters")}>Dead letters</a>`}`;
  const note = `${plural(failures(found), "failure")} in ${subscription}`;
  return html`
    <${Card} title=${taskLink(task, query)} note=${note} actions=${actions}>
      <${Table} columns=${columns} rows=${rowsOf(found)} />
    <//>`;
}

/** @param {{query: Query}} props */
export function TaskFailures({ query }) {
  const { period_s: period = DEFAULT_PERIOD_S, subscription, task } = query;
  const { admin } = useRights();
  const resource = useResource(
    (/** @type {AbortSignal} */ signal) => get("v1/task-failures", { period_s: period, subscription, task }, signal),
    [query],
    POLL_MS,
  );
  return html`
    <${Header} title="Task failures">
      <div class="segments" role="group" aria-label="Period">
        ${Object.entries(PERIODS).map(([seconds, label]) => html`
          <button aria-pressed=${seconds === period} onClick=${() => navigate(withQuery({ ...query, period_s: seconds }))}>${label}</button>`)}
      </div>
      <button onClick=${resource.reload}>Refresh</button>
    <//>
    <${TaskFilter} query=${query} />
    <${Loaded} resource=${resource}>
      ${(/** @type {Report} */ { tasks, omitted_tasks: omitted, gaps }) => html`
        <div class="stack task-failures">
          ${gaps.map((gap) => html`<${Notice} tone="warn">The report is incomplete: ${gap}.<//>`)}
          ${tasks.map((found) => html`<${Task} key="${found.subscription}/${found.task}" found=${found} query=${query} />`)}
          ${omitted > 0 && html`<p class="muted">Not shown: ${plural(omitted, "further task")}</p>`}
          ${!tasks.length && html`
            <${Card}>
              <${Empty} title="No recorded failures in this period">
                ${admin ? "Tasks appear here when an attempt fails or its lease expires." : "Only subscriptions that you may consume are covered."}
              <//>
            <//>`}
        </div>`}
    <//>`;
}
