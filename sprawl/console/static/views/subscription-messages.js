// @ts-check
// A subscription's unsettled messages by state, and the actions that promote or cancel them.
import { DialogButton } from "../components/dialog.js";
import { Badge, Empty, Failure, Loaded, Notice } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Preview } from "../components/payload.js";
import { Pager, Table } from "../components/table.js";
import { get, post, subscriptionPath } from "../lib/api.js";
import { NONE, bytes, count, duration, plural, sentence, time } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useAction, useResource } from "../lib/resource.js";
import { link, navigate, queryString, withQuery } from "../lib/router.js";
import { CancelJob } from "./message-cancel.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Query, RequestError, Subscription } from "../lib/types.js"
 *
 * @typedef {object} Job
 * @property {string} id
 * @property {string | null} key
 * @property {string} state
 * @property {string} reason
 * @property {number} attempts
 * @property {string | null} last_error
 * @property {string | null} until
 * @property {string} [preview]
 * @property {string} [preview_base64]
 * @property {number} [payload_bytes]
 *
 * @typedef {{messages: Job[], next_page_token: string | null, complete: boolean}} JobPage
 */

const PAGE_SIZE = 50;
const POLL_MS = 5000;
const REQUESTS_PER_PAGE_MAX = 10;
const FILTERS = ["", "waiting", "delayed", "blocked", "leased"];

/** @type {Record<string, string>} */
const TONES = { delayed: "warn", blocked: "warn", dead_lettered: "bad" };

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
 * @param {Job} job
 */
const keyOf = ({ id }) => ({ key: id });

/** @param {Job} job */
function payloadOf({ preview, preview_base64: base64, payload_bytes: size }) {
  if (size === undefined) return NONE;
  return html`<div class="excerpt mono" title=${bytes(size)}><${Preview} message=${{ payload: preview, base64 }} /></div>`;
}

/**
 * Fill a page. The node limits the work per request, so a response can be short or empty.
 * @param {string} name
 * @param {Query} query
 * @param {AbortSignal} signal
 */
async function loadJobs(name, { state, page }, signal) {
  /** @type {JobPage} */
  const found = { messages: [], next_page_token: page ?? null, complete: true };
  for (let index = 0; index < REQUESTS_PER_PAGE_MAX && found.messages.length < PAGE_SIZE; index++) {
    const query = { state, limit: PAGE_SIZE - found.messages.length, page_token: found.next_page_token };
    /** @type {JobPage} */
    const response = await get(`${subscriptionPath(name)}/messages`, query, signal);
    found.messages.push(...response.messages);
    found.complete &&= response.complete;
    found.next_page_token = response.next_page_token;
    if (!found.next_page_token) break;
  }
  return found;
}

/** @param {{subscription: Subscription & {states?: {retrying: number}}, query: Query}} props */
export function SubscriptionMessages({ subscription: { name, states }, query }) {
  const resource = useResource((/** @type {AbortSignal} */ signal) => loadJobs(name, query, signal), [name, query], POLL_MS);
  /** @type {{run: (id: string) => void, busy?: boolean, result?: string, error?: RequestError}} */
  const promote = useAction(async (/** @type {string} */ id) => {
    const { promoted, subscriptions } = await post(`v1/messages/${id}:promote`, { subscription: name });
    resource.reload();
    return promoted ? `Message ${id} is due now.` : `Message ${id} is already ${subscriptions[0].result}.`;
  });
  /** @type {Column<Job>[]} */
  const columns = [
    ["Message", ({ id }) => messageLink(name, id)],
    ["Key", ({ key }) => key ?? NONE, "clip"],
    ["State", ({ state }) => html`<${Badge} tone=${TONES[state]}>${sentence(state.replace("_", "-"))}<//>`],
    ["Attempts", (job) => count(job.attempts), "number"],
    ["Due", (job) => timeUntil(job.state === "delayed" ? job.until : null), "number"],
    ["Payload", payloadOf, "wrap"],
    ["Reason", (job) => (job.last_error ? `Last error: ${job.last_error}` : sentence(job.reason)), "wrap"],
    ["", ({ id, state }) => html`
      <div class="row-actions">
        ${state === "delayed" && html`<button disabled=${promote.busy} onClick=${() => promote.run(id)}>Promote</button>`}
        <${CancelJob} id=${id} deliveries=${[{ subscription: name, state }]} reload=${resource.reload} />
      </div>`],
  ];
  const retryAll = () => post(`${subscriptionPath(name)}:retry`).then(resource.reload);
  const retrying = states?.retrying ?? 0;
  const actions = html`
    ${retrying > 0 && html`
      <${DialogButton} label="Retry all" title="Retry failed messages" action=${retryAll}>
        <p>This ends the backoff of ${plural(retrying, "failed message")}. Each retry counts as an attempt.</p>
      <//>`}
    <div class="segments" role="group" aria-label="State">
      ${FILTERS.map((state) => html`
        <button aria-pressed=${state === (query.state ?? "")} onClick=${() => navigate(withQuery({ state }))}>
          ${sentence(state || "all")}
        </button>`)}
    </div>`;
  return html`
    <${Card} title="Unsettled messages" actions=${actions}>
      <${Failure} error=${promote.error} />
      ${promote.result && html`<${Notice}>${promote.result}<//>`}
      <${Loaded} resource=${resource}>
        ${(/** @type {JobPage} */ { messages, next_page_token: next, complete }) => html`
          ${!complete && html`<${Notice}>Blocked messages may be missing just after a crash.<//>`}
          <${Table} columns=${columns} rows=${messages} rowProps=${keyOf}>
            <${Empty} title="No ${query.state ?? "unsettled"} messages${next || query.page ? " on this page" : ""}" />
          <//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
