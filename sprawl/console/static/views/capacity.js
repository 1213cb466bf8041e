// @ts-check
// How full the cluster is, what runs out first, and what to do.
import { Empty, Loaded, Notice } from "../components/feedback.js";
import { Card, Header, Stats } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { NONE, bytes, compact, count, duration, percent } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link, navigate, withQuery } from "../lib/router.js";
import { CpuChart, DiskChart } from "./capacity-charts.js";

/**
 * @typedef {import("./capacity-charts.js").Series} Series
 * @typedef {{ value: number, low: number | null, high: number | null }} Estimate
 * @typedef {{ resource: string, node_id: string, used_percent: Estimate, full_in_s: Estimate | null }} Resource
 * @typedef {{ name: string, load_percent: number, published_per_s: number, disk_bytes: number,
 *   disk_growth_bytes_per_s: number }} Topic
 * @typedef {{ node_id: string, resources: Resource[], cpu_history: Series, cpu_forecast: Series,
 *   disk_projection: Series | null }} NodeCapacity
 * @typedef {{ growth: number, observed_s: number, nodes_count: number, recommended_nodes: number, published_per_s: number,
 *   saturation_per_s: Estimate | null, resources: Resource[], advice: { detail: string }[], topics: Topic[],
 *   nodes: NodeCapacity[], missing: Record<string, string> }} Report
 */

const REFRESH_MS = 10_000;
const WARM_UP_S = 300;
const GROWTH_FACTORS = ["1", "1.5", "2", "3", "5", "10"];
/** @type {Record<string, string>} */
const LABELS = { cpu: "CPU", disk: "Disk", memory: "Memory", network: "Network", message_rate: "Message rate" };

/** @type {(estimate: Estimate | null, format: (value: number) => string) => string} */
const range = (estimate, format) => {
  if (!estimate) return "";
  const { low, high } = estimate;
  if (low === null || low === high) return "";
  return high === null ? `at least ${format(low)}` : `${format(low)} to ${format(high)}`;
};

/** @param {Resource} resource */
function runsOut({ full_in_s }) {
  if (!full_in_s) return "not expected";
  return full_in_s.value ? `in ${String(duration(full_in_s.value))}` : "now";
}

/** @type {[string, (row: Resource) => unknown, string?][]} */
const RESOURCE_COLUMNS = [
  ["Node", (one) => one.node_id, "clip"],
  ["Resource", (one) => LABELS[one.resource] ?? one.resource],
  ["Used", ({ used_percent: used }) => html`${percent(used.value)} <span class="muted">${range(used, percent)}</span>`],
  ["Runs out", (one) => html`${runsOut(one)} <span class="muted">${range(one.full_in_s, duration)}</span>`],
];

/** @type {[string, (row: Topic) => unknown, string?][]} */
const TOPIC_COLUMNS = [
  ["Topic", (one) => html`<a href=${link("topics", one.name)}>${one.name}</a>`, "clip"],
  ["Share of writes", (one) => percent(one.load_percent)],
  ["Published/s", (one) => count(one.published_per_s)],
  ["Stored", (one) => bytes(one.disk_bytes)],
  ["Growth/s", (one) => bytes(Math.max(0, one.disk_growth_bytes_per_s))],
];

/** @param {{ report: Report }} props */
function Advice({ report: { advice, missing, observed_s, growth, saturation_per_s } }) {
  const warnings = [
    ...advice.map((one) => one.detail),
    ...Object.entries(missing).map(([node, reason]) => `Node ${node} is not included: ${reason}`),
    ...(growth > 1 && !saturation_per_s ? ["The load is too light to predict CPU use."] : []),
  ];
  return html`
    ${warnings.map((text) => html`<${Notice} tone="warn">${text}<//>`)}
    ${observed_s < WARM_UP_S
      ? html`<${Notice}>These estimates are based on only ${duration(observed_s)} of measurements.<//>`
      : !warnings.length && html`<${Notice} tone="good">No action is needed.<//>`}`;
}

/** @param {Report} report */
function details(report) {
  const [cpu, disk] = ["cpu", "disk"].map((name) => report.resources.find((one) => one.resource === name));
  const [cpuNode, diskNode] = [cpu, disk].map((worst) => report.nodes.find((one) => one.node_id === worst?.node_id));
  const first = report.resources.find((one) => one.full_in_s);
  return html`
    <${Stats} items=${[
      ["Runs out first", first ? LABELS[first.resource] : NONE, first && runsOut(first)],
      ["CPU saturation", percent(cpu?.used_percent.value)],
      ["Disk used", percent(disk?.used_percent.value)],
      ["Load", compact(report.published_per_s), "msg/s"],
      ["CPU limit, msg/s", compact(report.saturation_per_s?.value),
        report.saturation_per_s ? range(report.saturation_per_s, compact) : "load too light to tell"],
      ["Nodes recommended", report.recommended_nodes, `currently ${String(report.nodes_count)}`],
    ]} />
    <${Advice} report=${report} />
    <div class="columns">
      ${cpuNode && html`
        <${Card} title="CPU saturation" note=${cpuNode.node_id}>
          <${CpuChart} history=${cpuNode.cpu_history} forecast=${cpuNode.cpu_forecast} />
        <//>`}
      ${diskNode && html`
        <${Card} title="Disk usage" note=${diskNode.node_id}>
          <${DiskChart} projection=${diskNode.disk_projection} />
        <//>`}
    </div>
    <${Card} title="Busiest topics" note="sizes include replicas">
      <${Table} columns=${TOPIC_COLUMNS} rows=${report.topics}><${Empty} title="No recent publishes" /><//>
    <//>
    <${Card} title="Resources">
      <${Table} columns=${RESOURCE_COLUMNS} rows=${report.nodes.flatMap((node) => node.resources)} />
    <//>`;
}

/** @param {{ query: { growth?: string } }} props */
export function Capacity({ query: { growth = "1" } }) {
  /** @param {AbortSignal} signal */
  const load = (signal) => get("v1/capacity", { growth }, signal);
  /** @param {{ target: HTMLSelectElement }} event */
  const select = ({ target }) => {
    navigate(withQuery({ growth: target.value }));
  };
  return html`
    <${Header} title="Capacity">
      <select name="growth" aria-label="Load to plan for" value=${growth} onChange=${select}>
        ${[...new Set([...GROWTH_FACTORS, growth])].map((factor) => html`
          <option value=${factor}>${factor === "1" ? "Current load" : `${factor}× the load`}</option>`)}
      </select>
    <//>
    <${Loaded} resource=${useResource(load, [growth], REFRESH_MS)}>${details}<//>`;
}
