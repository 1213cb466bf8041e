// @ts-check
// The failed members of a job batch, their errors, and the actions on their dead letters.
import { DialogButton } from "../components/dialog.js";
import { Badge, Failure } from "../components/feedback.js";
import { stateBadge } from "../components/job-state.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get, post, subscriptionPath } from "../lib/api.js";
import { NONE, count, plural, sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { newIdempotencyKey, useResource } from "../lib/resource.js";
import { isAuthorized } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { messageLink } from "./subscription-messages.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Authorized, JobStatus, RequestError, Resource } from "../lib/types.js"
 * @import { FailedMember, JobBatch } from "./job-batches.js"
 * @typedef {FailedMember & {subscription: string, status?: JobStatus}} Row
 */

/** Each error costs a search for its job. */
const ERRORS_MAX = 10;
const ERRORS_POLL_MS = 5000;

/** @type {Column<Row>[]} */
const COLUMNS = [
  ["Job", ({ subscription, job_id: id }) => (id ? messageLink(subscription, id) : NONE)],
  ["State", ({ state, status }) => (state === "dead" && status && !status.final
    ? html`${stateBadge(status)} <span class="muted">after a redrive</span>`
    : html`<${Badge} tone="bad">${sentence(state)}<//>`)],
  ["Last error", ({ status }) => (status?.error ? html`<div class="excerpt" title=${status.error}>${status.error}</div>` : NONE), "wrap"],
  ["Job batch", ({ batch }) => html`<a href=${link("batches", batch)} title=${batch}>${batch}</a>`, "clip"],
  ["Index", ({ index }) => count(index), "number"],
];

/**
 * Add the subscription to each failed member. A nested job batch can have its own.
 * @param {JobBatch} batch
 * @param {AbortSignal} signal
 * @returns {Promise<Row[]>}
 */
async function loadRows(batch, signal) {
  const subscriptions = new Map([batch, ...batch.batches].map(({ id, subscription }) => [id, subscription]));
  const rows = [];
  for (const member of batch.failures) {
    /** @type {string} */
    const subscription = subscriptions.get(member.batch)
      ?? (await get(`v1/job-batches/${encodeURIComponent(member.batch)}`, {}, signal)).subscription;
    subscriptions.set(member.batch, subscription);
    rows.push({ ...member, subscription });
  }
  return rows;
}

/**
 * Return the statuses of the first members by job ID. A job that has been removed has none.
 * @param {Row[]} rows
 * @param {AbortSignal} signal
 * @returns {Promise<Map<string | null, JobStatus>>}
 */
async function loadStatuses(rows, signal) {
  const statuses = new Map();
  for (const { job_id: id, subscription } of rows.filter(({ job_id }) => job_id).slice(0, ERRORS_MAX)) {
    try {
      statuses.set(id, await get(`v1/messages/${id}:status`, { subscription }, signal));
    } catch (error) {
      if (![404, 410].includes(/** @type {RequestError} */ (error).status ?? 0)) throw error;
    }
  }
  return statuses;
}

/** @param {{name: string, rows: Row[], isNamed: boolean, reload: () => void}} props */
function DeadLetterActions({ name, rows, isNamed, reload }) {
  const path = subscriptionPath(name);
  /** @type {Resource<Authorized>} */
  const { data } = useResource((/** @type {AbortSignal} */ signal) => get(path, {}, signal), [name]);
  const filter = { ids: rows.map(({ job_id: id }) => id) };
  const [members, suffix] = [plural(rows.length, "listed member"), isNamed ? ` in ${name}` : ""];
  /** @param {{state: string, messages: number, error: string | null}} task */
  function finish({ state, messages, error }) {
    reload();
    if (error) throw new Error(error);
    if (state === "done" && !messages) throw new Error("These members have no dead letters. They were redriven or removed before.");
  }
  const redrive = () => post(`${path}:redrive`, { filter }).then(finish);
  return html`
    ${isAuthorized(data, "own") && html`
      <${DialogButton} danger label="Purge${suffix}" title="Purge dead members" onDone=${finish}
        changes=${() => [{ method: "POST", path: `${path}:purge-dead-letters`, body: { id: newIdempotencyKey(), filter } }]}>
        <p>This discards the dead letters of ${members}. The job batch continues without them.</p>
      <//>`}
    ${isAuthorized(data, "manage") && html`
      <${DialogButton} primary label="Redrive${suffix}" title="Redrive dead members" action=${redrive}>
        <p>This delivers ${members} to <strong>${name}</strong> again. A member counts as dead until it succeeds.</p>
      <//>`}`;
}

/** @param {{batch: JobBatch, reload: () => void}} props */
export function FailedMembers({ batch, reload }) {
  const { failures, total_counts: { dead, lost } } = batch;
  /** @type {Resource<Row[]>} */
  const members = useResource((/** @type {AbortSignal} */ signal) => loadRows(batch, signal), [failures]);
  const listed = members.data ?? [];
  /** @type {Resource<Map<string | null, JobStatus>>} */
  const statuses = useResource((/** @type {AbortSignal} */ signal) => loadStatuses(listed, signal), [listed], ERRORS_POLL_MS);
  const rows = listed.map((row) => ({ ...row, status: statuses.data?.get(row.job_id) }));
  const bySubscription = Map.groupBy(listed.filter(({ state, job_id: id }) => state === "dead" && id), (row) => row.subscription);
  function refresh() {
    statuses.reload();
    reload();
  }
  const actions = !batch.ended_at && batch.state !== "cancelling" && [...bySubscription].map(([name, group]) =>
    html`<${DeadLetterActions} key=${name} name=${name} rows=${group} isNamed=${bySubscription.size > 1} reload=${refresh} />`);
  const notes = [
    failures.length < dead + lost && `The first ${count(failures.length)} of ${count(dead + lost)}`,
    failures.length > ERRORS_MAX && `Errors are shown for the first ${ERRORS_MAX}`,
  ];
  return html`
    <${Card} title="Failed members" note=${notes.filter(Boolean).join(" · ")} actions=${actions}>
      <${Failure} error=${members.error ?? (statuses.error?.status === 403 ? null : statuses.error)} />
      <${Table} columns=${COLUMNS} rows=${rows} />
    <//>`;
}
