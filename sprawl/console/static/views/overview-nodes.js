import { Badge, Loaded } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { NONE, bytes, count, duration, percent as formatPercent, plural, sentence, sum } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { VERSION_COLUMNS } from "./overview-upgrade.js";

function usage(percent) {
  if (!Number.isFinite(percent)) return NONE;
  return html`
    <label class="usage">
      <progress class=${percent >= 90 ? "high" : ""} max="100" value=${percent} />${Math.round(percent)}%
    </label>`;
}

function status({ liveness, state }) {
  if (liveness === "suspect") return html`<${Badge} tone="warn">Suspect<//>`;
  if (liveness !== "alive") return html`<${Badge} tone="bad">Down<//>`;
  return html`<${Badge} tone=${state === "active" ? "good" : "warn"}>${sentence(state)}<//>`;
}

const LOAD_COLUMNS = [
  ["Msg/s", ({ load }) => count(load?.appended_per_s), "number"],
  ["Memory", ({ load }) => bytes(load?.memory_bytes), "number"],
  ["Process CPU", ({ load }) => formatPercent(load?.process_cpu_percent), "number"],
  ["Host CPU", ({ load }) => formatPercent(load?.cpu_percent), "number"],
  ["Disk volume", ({ load }) => formatPercent(load?.disk_percent), "number"],
  ["Uptime", ({ load }) => duration(load?.uptime_s), "number"],
];

export function Nodes({ cluster, nodeId, withLoad }) {
  const name = ({ node_id }) => html`
    <strong>${node_id}</strong>
    ${node_id === nodeId && html` <span class="tag">this node</span>`}
    ${node_id === cluster.leader && html` <span class="tag">Raft leader</span>`}`;
  const replicas = (member) => html`
    ${count(member.replicas)}
    ${member.incoming > 0 && html` <span class="tag">${count(member.incoming)} incoming</span>`}
    ${member.outgoing > 0 && html` <span class="tag">${count(member.outgoing)} outgoing</span>`}
    ${member.decommissioned && html` <span class="tag">decommissioned</span>`}`;
  const columns = [
    ["Node", name],
    ["Status", status],
    ...VERSION_COLUMNS,
    ["Address", ({ url }) => html`<a href="${url}/console/">${url.split("//")[1]}</a>`],
    ["Slots led", (member) => count(member.leads), "number"],
    ["Replicas", replicas, "number"],
    ...(withLoad ? LOAD_COLUMNS : []),
  ];
  const rows = cluster.members.toSorted((a, b) => a.node_id.localeCompare(b.node_id));
  const connections = plural(sum(rows, ({ load }) => load?.connections), "connection");
  const note = withLoad && `${connections}. A process CPU of 100% is one core. The volume includes other programs' files`;
  return html`<${Card} title="Nodes" note=${note}><${Table} columns=${columns} rows=${rows} /><//>`;
}

const TIER_COLUMNS = [
  ["Tier", ({ tier }) => html`<strong>${sentence(tier)}</strong>`],
  ["Messages", (tier) => count(tier.stored_messages), "number"],
  ["Size", (tier) => bytes(tier.stored_bytes), "number"],
  ["Limit", (tier) => bytes(tier.capacity_bytes || null), "number"],
  ["Limit used", (tier) => usage((100 * Number(tier.stored_bytes)) / Number(tier.capacity_bytes))],
];

export function Storage({ nodeId }) {
  const storage = useResource((signal) => get("v1/tiers", {}, signal), [], 15_000);
  return html`
    <${Card} title="Storage" note=${nodeId && `messages on ${nodeId}`}>
      <${Loaded} resource=${storage}>
        ${({ tiers }) => html`<${Table} columns=${TIER_COLUMNS} rows=${tiers} />`}
      <//>
    <//>`;
}
