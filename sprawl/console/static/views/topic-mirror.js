// @ts-check
// Shows how far mirror topics are behind their source.
import { Badge, Loaded, Notice } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { NONE, count, duration, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link } from "../lib/router.js";

/**
 * @import { Column } from "../lib/sorting.js"
 * @import { Findings, Resource } from "../lib/types.js"
 * @typedef {keyof typeof STATES} State
 * @typedef {{partition: number, state: State, source_end_offset: number | null, end_offset: number | null,
 *   lag: number | null, contact_age_s: number | null, error: string | null, note?: string | null}} Partition
 * @typedef {{topic: string, source: {cluster_id: string}, state: State, partitions: Partition[]}} Mirror
 */

const WARNINGS_POLL_MS = 30_000;
const WARNINGS_SHOWN_MAX = 5;

const STATES = {
  failed: { tone: "bad", label: "Failed" },
  stopped: { tone: "bad", label: "Copier stopped" },
  disconnected: { tone: "bad", label: "Source unreachable" },
  pending: { tone: "", label: "Not compared" },
  copying: { tone: "good", label: "Copying" },
  current: { tone: "good", label: "Current" },
};

/** @type {Column<Partition>[]} */
const COLUMNS = [
  ["Partition", (one) => one.partition, ""],
  ["State", ({ state }) => html`<${Badge} tone=${STATES[state].tone}>${STATES[state].label}<//>`, ""],
  ["Lag", (one) => count(one.lag), "number"],
  ["Copied to", (one) => String(one.end_offset ?? NONE), "number mono"],
  ["Source end", (one) => String(one.source_end_offset ?? NONE), "number mono"],
  ["Last contact", (one) => (one.contact_age_s === null ? NONE : `${duration(one.contact_age_s)} ago`), "number"],
  ["Details", (one) => one.error ?? one.note ?? NONE, "name"],
];

/** @param {{topic: {name: string}}} props */
export function MirrorStatus({ topic: { name } }) {
  const load = (/** @type {AbortSignal} */ signal) => get("v1/mirrors", { prefix: name, limit: 1 }, signal);
  const resource = useResource(load, [name], 3000);
  const render = (/** @type {{mirrors: Mirror[]}} */ { mirrors: [mirror] }) => mirror?.topic === name && html`
    <${Card} title="Copy of cluster ${mirror.source.cluster_id}" note="Read-only until sprawlctl mirror promote">
      <${Table} columns=${COLUMNS} rows=${mirror.partitions} />
    <//>`;
  return html`<${Loaded} resource=${resource}>${render}<//>`;
}

/** @param {AbortSignal} signal */
async function loadStalled(signal) {
  /** @type {Mirror[]} */
  const stalled = [];
  let token = "";
  do {
    /** @type {{mirrors: Mirror[], next_page_token: string | null}} */
    const page = await get("v1/mirrors", { limit: 1000, page_token: token }, signal);
    stalled.push(...page.mirrors.filter(({ state }) => STATES[state].tone === "bad"));
    token = page.next_page_token ?? "";
  } while (token && stalled.length <= WARNINGS_SHOWN_MAX);
  return { items: stalled, isComplete: !token };
}

/** @type {() => Resource<Findings<Mirror>>} */
export const useStalledMirrors = () => useResource(loadStalled, [], WARNINGS_POLL_MS);

/**
 * List the first mirrors that are not being copied.
 * @param {{stalled?: Mirror[]}} props
 */
export function MirrorWarnings({ stalled = [] }) {
  if (!stalled.length) return null;
  const hiddenCount = stalled.length - WARNINGS_SHOWN_MAX;
  return html`
    <${Notice} tone="warn">
      <ul class="problems">
        ${stalled.slice(0, WARNINGS_SHOWN_MAX).map(({ topic, state }) => html`
          <li>Mirror <a href=${link("topics", topic, "mirror")}>${topic}</a>: ${STATES[state].label}</li>`)}
        ${hiddenCount > 0 && html`
          <li>At least ${plural(hiddenCount, "more mirror")}; run <code>sprawlctl mirror status</code>.</li>`}
      </ul>
    <//>`;
}
