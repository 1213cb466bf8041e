// @ts-check
// A subscription's messages by key and state, and the actions that promote or cancel them.
import { DialogButton } from "../components/dialog.js";
import { Empty, Failure, Loaded, Notice } from "../components/feedback.js";
import { submit } from "../components/form.js";
import { TaskFilter, taskLink } from "../components/task-filter.js";
import { progressBar, stateBadge, stateLabel } from "../components/job-state.js";
import { keyCell, wholeKey } from "../components/key.js";
import { Card } from "../components/page.js";
import { Preview } from "../components/payload.js";
import { Pager, Table } from "../components/table.js";
import { get, post, subscriptionPath } from "../lib/api.js";
import { NONE, ago, bytes, count, duration, plural, sentence, time } from "../lib/format.js";
import { keyFilter } from "../lib/messages.js";
import { html, useLayoutEffect, useRef } from "../lib/preact.js";
import { useAction, useResource } from "../lib/resource.js";
import { link, navigate, queryString, withQuery } from "../lib/router.js";
import { CancelJob } from "./message-cancel.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Query, RequestError, Subscription } from "../lib/types.js"
 *
 * @typedef {object} Job
 * @property {string} id
 * @property {string} [job_id] Differs from `id` for a redriven copy.
 * @property {string | null} key
 * @property {string} [key_base64]
 * @property {string} state
 * @property {string} reason
 * @property {number} attempts
 * @property {string | null} last_error
 * @property {string | null} until
 * @property {boolean} stopping
 * @property {unknown} progress
 * @property {string} [ended] Only a finished job has this.
 * @property {string | null} [publisher_id]
 * @property {string | null} [task]
 * @property {string} [preview]
 * @property {string} [preview_base64]
 * @property {number} [payload_bytes]
 *
 * @typedef {{messages: Job[], next_page_token: string | null, complete: boolean}} JobPage
 */

const PAGE_SIZE = 50;
const POLL_MS = 5000;
const REQUESTS_PER_PAGE_MAX = 10;
const UNSETTLED_STATES = ["waiting", "delayed", "blocked", "leased"];
const FINISHED_STATES = ["acknowledged", "cancelled", "dead_lettered"];

/** @type {(subscription: string, id: string) => unknown} */
export const messageLink = (subscription, id) =>
  html`<a class="mono" href=${link("messages", id) + queryString({ subscription })}>${id}</a>`;

/** @param {string | null} text An RFC 3339 time. */
export function timeUntil(text) {
  if (!text) return NONE;
  const seconds = (Date.parse(text) - Date.now()) / 1000;
  return html`<span title=${time(text)}>${seconds < 1 ? "now" : `in ${duration(seconds)}`}</span>`;
}

/**
 * Tie a row to its message, so that an open dialog never moves to another one after a refresh.
 * A redriven job has a row for each time that it finished.
 * @param {Job} job
 */
const keyOf = ({ id, ended }) => ({ key: `${id}/${ended ?? ""}` });

/** @param {Job} job */
function payloadOf({ preview, preview_base64: base64, payload_bytes: size }) {
  if (size === undefined) return NONE;
  return html`<div class="excerpt mono" title=${bytes(size)}><${Preview} message=${{ payload: preview, base64 }} /></div>`;
}

/** @param {Job} job */
function reasonOf({ reason, last_error: error, ended }) {
  const text = error ? `Last error: ${error}` : sentence(reason);
  return html`<div class="excerpt">${text}</div>${ended && html`<span class="muted" title=${time(ended)}>${ago(ended)}</span>`}`;
}

/**
 * Without a state, the node lists the unsettled jobs, or all jobs of a key.
 * @param {{query: Query, hasHistory: boolean}} props
 */
function Filters({ query: { key, task, state: selected = "" }, hasHistory }) {
  const isAllImplied = Boolean(key) || !hasHistory;
  const states = ["", ...UNSETTLED_STATES, ...(hasHistory ? FINISHED_STATES : []), ...(isAllImplied ? [] : ["all"])];
  const current = isAllImplied && selected === "all" ? "" : selected;
  const input = useRef();
  useLayoutEffect(() => {
    input.current.value = key ?? "";
  }, [key]);
  const search = (/** @type {{key: string}} */ values) => navigate(withQuery({ state: selected, key: values.key, task }));
  return html`
    <div class="toolbar job-filters">
      <div class="segments" role="group" aria-label="State">
        ${states.map((state) => html`
          <button aria-pressed=${state === current} onClick=${() => navigate(withQuery({ state, key, task }))}>
            ${stateLabel(state || (isAllImplied ? "all" : "unsettled"))}
          </button>`)}
      </div>
      <form class="row" onSubmit=${submit(search)}>
        <input ref=${input} name="key" type="search" aria-label="Key" placeholder="Exact key" autocomplete="off" />
        <button>Filter</button>
      </form>
    </div>`;
}

/**
 * Fill a page. The node limits the work per request, so a response can be short or empty.
 * @param {string} name
 * @param {Query} query
 * @param {AbortSignal} signal
 */
async function loadJobs(name, { state, key, task, page }, signal) {
  /** @type {JobPage} */
  const found = { messages: [], next_page_token: page ?? null, complete: true };
  for (let index = 0; index < REQUESTS_PER_PAGE_MAX && found.messages.length < PAGE_SIZE; index++) {
    const query = { state, ...keyFilter(key), task, limit: PAGE_SIZE - found.messages.length, page_token: found.next_page_token };
    /** @type {JobPage} */
    const response = await get(`${subscriptionPath(name)}/messages`, query, signal);
    found.messages.push(...response.messages);
    found.complete &&= response.complete;
    found.next_page_token = response.next_page_token;
    if (!found.next_page_token) break;
  }
  return found;
}

/** @param {{subscription: Subscription & {states?: {retrying: number}}, rights: {changeMessages: boolean}, query: Query}} props */
export function SubscriptionMessages({ subscription: { name, config, states }, rights, query }) {
  const resource = useResource((/** @type {AbortSignal} */ signal) => loadJobs(name, query, signal), [name, query], POLL_MS);
  /** @type {{run: (id: string) => void, busy?: boolean, result?: string, error?: RequestError}} */
  const promote = useAction(async (/** @type {string} */ id) => {
    const { promoted, subscriptions } = await post(`v1/messages/${id}:promote`, { subscription: name });
    resource.reload();
    return promoted ? `Message ${id} is due now.` : `Message ${id} is already ${subscriptions[0].result}.`;
  });
  /** @type {Column<Job>[]} */
  const columns = [
    ["Message", ({ id, job_id: jobId, publisher_id: publisherId, task }) => html`
      ${messageLink(name, jobId ?? id)}${publisherId && html`<div class="publisher-id" title=${publisherId}>${publisherId}</div>`}
      ${task && html`<div class="task-name">${taskLink(task, query)}</div>`}`],
    ["Key", keyCell, "key"],
    ["State", (job) => html`
      ${stateBadge(job)}${progressBar(job.progress)}
      ${job.state === "delayed" && html`<div class="muted">${timeUntil(job.until)}</div>`}`],
    ["Attempts", (job) => count(job.attempts), "number"],
    ["Payload", payloadOf, "wrap"],
    ["Reason", reasonOf, "wrap"],
    ["", (job) => rights.changeMessages && html`
      <div class="row-actions">
        ${job.state === "delayed" && html`<button disabled=${promote.busy} onClick=${() => promote.run(job.id)}>Promote</button>`}
        <${CancelJob} id=${job.id} facts=${[["Key", wholeKey(job)], ["Payload", payloadOf(job)]]}
          deliveries=${[{ subscription: name, state: job.state, stopping: job.stopping }]} reload=${resource.reload} />
      </div>`],
  ];
  const retryAll = () => post(`${subscriptionPath(name)}:retry`).then(resource.reload);
  const retrying = states?.retrying ?? 0;
  const actions = html`
    ${retrying > 0 && rights.changeMessages && html`
      <${DialogButton} label="Retry all" title="Retry failed messages" action=${retryAll}>
        <p>This ends the backoff of ${plural(retrying, "failed message")}. Each retry counts as an attempt.</p>
      <//>`}`;
  const listed = query.key || query.task || query.state === "all" ? "matching" : stateLabel(query.state ?? "unsettled").toLowerCase();
  return html`
    <${Card} title="Messages" note=${!config.history && "Finished jobs are listed only with a history"} actions=${actions}>
      <${Filters} query=${query} hasHistory=${Boolean(config.history)} />
      <${TaskFilter} query=${query} />
      <${Failure} error=${promote.error} />
      ${promote.result && html`<${Notice}>${promote.result}<//>`}
      <${Loaded} resource=${resource}>
        ${(/** @type {JobPage} */ { messages, next_page_token: next, complete }) => html`
          ${!complete && html`<${Notice}>Blocked messages may be missing just after a crash.<//>`}
          <div class="job-list">
            <${Table} columns=${columns} rows=${messages} rowProps=${keyOf}>
              <${Empty} title="No ${listed} messages${next || query.page ? " on this page" : ""}" />
            <//>
          </div>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
