// @ts-check
// A subscription's workers and the messages that they hold.
import { Badge, Empty, Loaded, Notice } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get, subscriptionPath } from "../lib/api.js";
import { NONE, ago, count, sentence, sum } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { messageLink, timeUntil } from "./subscription-messages.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Subscription } from "../lib/types.js"
 * @typedef {{id: string, attempts: number, leased_at: string | null, lease_expires_at: string | null}} Lease
 *
 * @typedef {object} Worker
 * @property {string | null} name
 * @property {string | null} address
 * @property {"busy" | "idle" | "absent"} state
 * @property {string | null} last_seen
 * @property {number} leased
 * @property {Lease[]} messages
 */

const LEASES_SHOWN_MAX = 100;

/** @type {(worker: Worker) => string} */
const nameOf = ({ name }) => name ?? "Unknown";

/** @type {Column<Worker>[]} */
const WORKER_COLUMNS = [
  ["Worker", nameOf, "name"],
  ["Address", ({ address }) => address ?? NONE],
  ["State", ({ state }) => html`<${Badge} tone=${state === "absent" ? "warn" : ""}>${sentence(state)}<//>`],
  ["Leased", ({ leased }) => count(leased), "number"],
  ["Last seen", (worker) => ago(worker.last_seen), "number muted"],
];

/** @param {{name: string, workers: Worker[]}} props */
function Leases({ name, workers }) {
  const leases = workers
    .flatMap((worker) => worker.messages.map((lease) => ({ ...lease, worker })))
    .sort((a, b) => (a.leased_at ?? "").localeCompare(b.leased_at ?? ""))
    .slice(0, LEASES_SHOWN_MAX);
  if (!leases.length) return null;
  const total = sum(workers, (/** @type {Worker} */ worker) => worker.leased);
  /** @type {Column<Lease & {worker: Worker}>[]} */
  const columns = [
    ["Message", ({ id }) => messageLink(name, id)],
    ["Worker", ({ worker }) => nameOf(worker), "clip"],
    ["Attempts", (lease) => count(lease.attempts), "number"],
    ["Leased", (lease) => ago(lease.leased_at), "number"],
    ["Lease expires", (lease) => timeUntil(lease.lease_expires_at), "number"],
  ];
  return html`
    <${Card} title="Leased messages" note=${leases.length < total && `${leases.length} of ${count(total)}, oldest first`}>
      <${Table} columns=${columns} rows=${leases} />
    <//>`;
}

/** @param {{subscription: Subscription}} props */
export function SubscriptionWorkers({ subscription: { name } }) {
  const load = (/** @type {AbortSignal} */ signal) => get(`${subscriptionPath(name)}/workers`, {}, signal);
  return html`
    <${Loaded} resource=${useResource(load, [name], POLL_MS)}>
      ${(/** @type {{workers: Worker[], complete: boolean}} */ { workers, complete }) => html`
        ${!complete && html`<${Notice} tone="warn">A partition leader did not report its leases.<//>`}
        <${Card} title="Workers">
          <${Table} columns=${WORKER_COLUMNS} rows=${workers}>
            <${Empty} title="No worker has pulled recently" />
          <//>
        <//>
        <${Leases} name=${name} workers=${workers} />`}
    <//>`;
}
