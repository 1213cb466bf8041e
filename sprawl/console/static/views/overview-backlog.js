// @ts-check
// The backlog and the dead letters of all subscriptions, which lead the overview.
import { Chart } from "../components/chart.js";
import { Empty, Loaded } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { loadActivity } from "../lib/activity.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";

/**
 * @import { Activity } from "../lib/activity.js"
 * @import { Column } from "../lib/sorting.js"
 * @import { Resource } from "../lib/types.js"
 * @typedef {{name: string, due: number, backlog: number, ageS: number, deadLetters: number}} Row
 */

const ROWS_MAX = 5;
/** The node marks the three samples after a failover as partial only if the request covers it. */
const SAMPLES_COUNT = 4;
const BACKLOG_SERIES = [
  { label: "Due", color: "accent", kind: "area" },
  { label: "Backlog", color: "violet" },
  { label: "Dead letters", color: "bad" },
];
const THROUGHPUT_SERIES = [
  { label: "Published", color: "accent", kind: "area" },
  { label: "Read", color: "teal" },
];

/** @type {Column<Row>[]} */
const COLUMNS = [
  ["Subscription", ({ name }) => html`<a href=${link("subscriptions", name)} title=${name}>${name}</a>`, "name"],
  ["Due", (row) => count(row.due), "number"],
  ["Backlog", (row) => count(row.backlog), "number"],
  ["Oldest", (row) => duration(row.due ? row.ageS : null), "number"],
  ["Dead letters", ({ name, deadLetters }) => deadLetters
    ? html`<a class="dead-letters" href=${link("subscriptions", name, "dead-letters")}>${count(deadLetters)}</a>`
    : "0", "number"],
];

/**
 * Poll the history of the cluster's totals, which needs the monitor right.
 * @returns {Resource<Activity>}
 */
export const useClusterActivity = () =>
  useResource((/** @type {AbortSignal} */ signal) => loadActivity({ scope: "cluster" }, signal), [], POLL_MS);

/**
 * Return the items of `Stats` for the due messages and the dead letters.
 * @param {Activity | undefined} activity
 * @returns {[label: string, value: string, note: string][]}
 */
export function backlogStats(activity) {
  const [due, ageS, deadLetters] = ["due", "backlog_s", "dead_letters"].map((one) => activity?.latest("", one));
  const prefix = activity?.isComplete === false ? "≥ " : "";
  return [
    ["Due", prefix + count(due), due ? `oldest ${duration(ageS)}` : ""],
    ["Dead letters", prefix + count(deadLetters), ""],
  ];
}

/**
 * Return the subscriptions with the most due messages and those with the most dead letters.
 * @param {Activity} activity
 * @returns {Row[]}
 */
function rankSubscriptions({ names, latest }) {
  const rows = names.map((name) => ({
    name,
    due: latest(name, "due") ?? 0,
    backlog: latest(name, "backlog") ?? 0,
    ageS: latest(name, "backlog_s") ?? 0,
    deadLetters: latest(name, "dead_letters") ?? 0,
  }));
  const rankings = /** @type {const} */ (["due", "deadLetters"]).map((key) =>
    rows.filter((row) => row[key] > 0).sort((a, b) => b[key] - a[key]));
  const inTurns = rows.flatMap((_, rank) => rankings.flatMap((ranking) => ranking[rank] ?? []));
  return [...new Set(inTurns)].slice(0, ROWS_MAX).sort((a, b) => b.due - a.due);
}

/** List the subscriptions that need attention, among those that the caller may see. */
export function BackloggedSubscriptions() {
  const resource = useResource(
    (/** @type {AbortSignal} */ signal) => loadActivity({ scope: "subscriptions", count: SAMPLES_COUNT }, signal), [], POLL_MS);
  const { visibleOnly } = useRights();
  const all = html`<a href="#/subscriptions?sort=-due">All subscriptions</a>`;
  return html`
    <${Card} title="Busiest subscriptions" note=${resource.data?.isComplete === false && "May be too low"} actions=${all}>
      <${Loaded} resource=${resource}>
        ${(/** @type {Activity} */ activity) => html`
          <${Table} columns=${COLUMNS} rows=${rankSubscriptions(activity)}>
            <${Empty} title=${activity.isComplete ? `No due messages and no dead letters${visibleOnly}` : "None counted so far"} />
          <//>`}
      <//>
    <//>`;
}

/** @param {{title: string, note: string, metrics: string[], series: object[], activity: Resource<Activity>}} props */
function ClusterChart({ title, note, metrics, series, activity }) {
  return html`
    <${Card} title=${title} note=${note}>
      <${Loaded} resource=${activity}>
        ${(/** @type {Activity} */ data) => html`
          <${Chart} label=${title} data=${data.columns("", metrics)} series=${series} partialUntil=${data.partialUntil} />`}
      <//>
    <//>`;
}

/** @param {{activity: Resource<Activity>}} props */
export const BacklogChart = ({ activity }) => html`
  <${ClusterChart} title="Backlog" note="messages, all subscriptions" activity=${activity}
    metrics=${["due", "backlog", "dead_letters"]} series=${BACKLOG_SERIES} />`;

/** @param {{activity: Resource<Activity>, note: string}} props */
export const ThroughputChart = ({ activity, note }) => html`
  <${ClusterChart} title="Throughput" note=${note} activity=${activity}
    metrics=${["published_per_s", "delivered_per_s"]} series=${THROUGHPUT_SERIES} />`;
