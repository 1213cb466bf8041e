// @ts-check
// The list of job batches, and the page of one job batch.
import { DialogButton } from "../components/dialog.js";
import { EmptyList } from "../components/empty-list.js";
import { Badge, Loaded, Notice } from "../components/feedback.js";
import { Search } from "../components/form.js";
import { Card, Facts, Header, Stats } from "../components/page.js";
import { Pager, Table } from "../components/table.js";
import { get, post } from "../lib/api.js";
import { ago, count, sentence, time } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { isAuthorized } from "../lib/rights.js";
import { link, navigate, withQuery } from "../lib/router.js";
import { FailedMembers } from "./job-batch-failures.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Page, Query, Resource } from "../lib/types.js"
 *
 * @typedef {Record<"total" | "pending" | "succeeded" | "dead" | "lost" | "purged" | "cancelled", number>} Counts
 * @typedef {{batch: string, index: number, state: string, job_id: string | null}} FailedMember
 *
 * @typedef {object} Summary
 * @property {string} id
 * @property {string} state
 * @property {string} subscription
 * @property {string} on_failure
 * @property {string | null} owner
 * @property {string} created_at
 * @property {string | null} ended_at
 * @property {Counts} counts
 * @property {Counts} total_counts
 * @property {string | null} final_job_id
 * @property {string | null} error
 *
 * @typedef {Summary & {reason: string, failures: FailedMember[], batches: Summary[]}} JobBatch
 */

const PAGE_SIZE = 50;
const LISTED_MAX = 100;
const FILTERS = ["", "running", "held", "publishing", "completed", "cancelled"];

/** @type {Record<string, string>} */
const TONES = { held: "bad", completed: "good", cancelling: "warn" };

/** @type {Record<string, string>} */
const POLICIES = { hold: "Hold the final job", continue: "Continue", cancel: "Cancel the other members" };

/** @type {(id: string) => string} */
const pathOf = (id) => `v1/job-batches/${encodeURIComponent(id)}`;

/** @type {(id: string) => unknown} */
const batchLink = (id) => html`<a href=${link("batches", id)} title=${id}>${id}</a>`;

/** @type {(id: string | null) => unknown} */
const jobLink = (id) => id && html`<a class="mono" href=${link("messages", id)}>${id}</a>`;

/** @type {(batch: Summary) => unknown} */
const stateBadge = ({ state, error }) => html`<${Badge} tone=${error ? "bad" : TONES[state]}>${sentence(state)}<//>`;

/** @type {(batch: Summary) => unknown} */
const progressBar = ({ total_counts: { total, pending } }) =>
  html`<progress aria-label="Finished members" max=${total || 1} value=${total ? total - pending : 1}></progress>`;

/** @type {Column<Summary>[]} */
const COLUMNS = [
  ["Id", ({ id }) => batchLink(id), "name"],
  ["State", stateBadge],
  ["Progress", progressBar],
  ["Members", (batch) => count(batch.total_counts.total), "number"],
  ["Pending", (batch) => count(batch.total_counts.pending), "number"],
  ["Failed", (batch) => count(batch.total_counts.dead + batch.total_counts.lost), "number"],
  ["Subscription", ({ subscription }) => html`<a href=${link("subscriptions", subscription)}>${subscription}</a>`, "clip"],
  ["Submitted", (batch) => ago(batch.created_at), "number muted"],
];

/**
 * Fill a page. The node limits the work per request, so a response can be short or empty.
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {Promise<Page<Summary>>}
 */
async function loadPage({ q: prefix, state, page }, signal) {
  const items = [];
  let next = page;
  do {
    const response = await get("v1/job-batches", { prefix, state, limit: PAGE_SIZE - items.length, page_token: next }, signal);
    items.push(...response.job_batches);
    next = response.next_page_token;
  } while (next && items.length < PAGE_SIZE);
  return { items, next };
}

/** @param {{query: Query}} props */
export function JobBatches({ query }) {
  const resource = useResource((/** @type {AbortSignal} */ signal) => loadPage(query, signal), [query], 4000);
  const isFiltered = Boolean(query.q || query.state);
  return html`
    <${Header} title="Job batches">
      <${Search} label="Filter by prefix" value=${query.q} />
      <div class="segments" role="group" aria-label="State">
        ${FILTERS.map((state) => html`
          <button aria-pressed=${state === (query.state ?? "")} onClick=${() => navigate(withQuery({ q: query.q, state }))}>
            ${sentence(state || "all")}
          </button>`)}
      </div>
    <//>
    <${Card}>
      <${Loaded} resource=${resource}>
        ${(/** @type {Page<Summary>} */ { items, next }) => html`
          <${Table} columns=${COLUMNS} rows=${items}>
            <${EmptyList} noun="job batches" isFiltered=${isFiltered}>
              ${!isFiltered && "A job batch publishes a final job once a set of jobs has finished."}
            <//>
          <//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}

/** @param {{batch: JobBatch, reload: () => void}} props */
function Details({ batch, reload }) {
  const { total, pending, succeeded, dead, lost, purged, cancelled } = batch.total_counts;
  const [outermost = ""] = batch.id.split("~");
  const listed = (/** @type {unknown[]} */ rows) => rows.length === LISTED_MAX && `The first ${LISTED_MAX}`;
  return html`
    <${Notice} tone=${batch.state === "held" || batch.error ? "bad" : ""}>${sentence(batch.reason)}.<//>
    <${Stats} items=${[
      ["Finished", count(total - pending), `of ${count(total)}`],
      ["Succeeded", count(succeeded)],
      ["Dead", count(dead), purged > 0 && `${count(purged)} purged`],
      ["Lost", count(lost)],
      ["Cancelled", count(cancelled)],
    ]} />
    ${batch.failures.length > 0 && html`<${FailedMembers} batch=${batch} reload=${reload} />`}
    <${Card} title="Details">
      <${Facts} items=${[
        ["Progress", progressBar(batch)],
        ["Subscription", html`<a href=${link("subscriptions", batch.subscription)}>${batch.subscription}</a>`],
        ["On failure", POLICIES[batch.on_failure]],
        ["Final job", jobLink(batch.final_job_id)],
        ["Submitted", time(batch.created_at)],
        ["Ended", time(batch.ended_at)],
        ...(outermost === batch.id ? [] : [["Part of", batchLink(outermost)]]),
        ...(batch.owner ? [["Owner", batch.owner]] : []),
      ]} />
    <//>
    ${batch.batches.length > 0 && html`
      <${Card} title="Nested job batches" note=${listed(batch.batches)}>
        <${Table} columns=${COLUMNS} rows=${batch.batches} />
      <//>`}`;
}

/** @param {{batch: JobBatch, reload: () => void}} props */
function Actions({ batch: { id, state, ended_at: endedAt }, reload }) {
  const path = pathOf(id);
  /** @param {Summary} cancelled */
  function finishCancel(cancelled) {
    reload();
    if (cancelled.state !== "completed") return;
    throw new Error(`Too late: the job batch has completed${cancelled.final_job_id ? ", and its final job is published" : ""}.`);
  }
  // The button that cancels is only hidden, so that an open dialog survives when the job batch ends.
  return html`
    ${state === "held" && html`
      <${DialogButton} label="Resume" title="Resume job batch" action=${() => post(`${path}:resume`).then(reload)}>
        <p>Dead and lost members will count as finished, so the final job runs without them.</p>
      <//>`}
    <span class=${endedAt || state === "cancelling" ? "unavailable" : ""}>
      <${DialogButton} danger label="Cancel job batch" dismissLabel="Keep job batch"
        onDone=${finishCancel} changes=${() => [{ method: "POST", path: `${path}:cancel` }]}>
        <p>The members that have not finished will not start again. Those that are running may still finish.</p>
      <//>
    </span>
    ${endedAt && !id.includes("~") && html`
      <${DialogButton} danger label="Delete" title="Delete job batch" onDone=${() => navigate(link("batches"))}
        changes=${() => [{ method: "DELETE", path }]}>
        <p>The topics keep its jobs. Submitting the same id again will run them again.</p>
      <//>`}`;
}

/** @param {{name: string}} props */
export function JobBatchPage({ name }) {
  /** @type {Resource<JobBatch>} */
  const resource = useResource((/** @type {AbortSignal} */ signal) => get(pathOf(name), {}, signal), [name], POLL_MS);
  const { data: batch, reload } = resource;
  return html`
    <${Header} section="batches" title=${name} badge=${batch && stateBadge(batch)}>
      ${isAuthorized(batch, "change") && html`
        <${Actions} batch=${batch} reload=${reload} />`}
    <//>
    <${Loaded} resource=${resource}>${() => html`<${Details} batch=${batch} reload=${reload} />`}<//>`;
}
