import { DiagnosisNotice } from "../components/diagnosis.js";
import { DialogButton } from "../components/dialog.js";
import { Badge, Empty, Loaded } from "../components/feedback.js";
import { GroupState } from "../components/group-state.js";
import { Card, Header, Stats } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { NONE, ago, count, duration } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { isAuthorized, useRights } from "../lib/rights.js";
import { link, navigate, queryString } from "../lib/router.js";
import { ResetOffsets } from "./group-reset.js";

const member = ({ member_id }) => html`<span title=${member_id}>${member_id ?? NONE}</span>`;

const lag = (value) => (value === null ? "Unknown" : count(value));

const PARTITIONS = [
  ["Topic", ({ topic }) => html`<a href=${link("topics", topic)} title=${topic}>${topic}</a>`, "name"],
  ["Partition", (one) => one.partition, "number"],
  ["Committed offset", (one) => count(one.committed_offset), "number"],
  ["End offset", (one) => count(one.end_offset), "number"],
  ["Lag", (one) => lag(one.lag), "number"],
  ["Time lag", (one) => duration(one.lag_s), "number"],
  ["Last commit", (one) => ago(one.committed)],
  ["Member", member, "member"],
];
const MEMBERS = [
  ["Member", member, "name member"],
  ["Client", (one) => one.client_id ?? NONE, "clip"],
  ["Instance", (one) => one.instance_id ?? NONE, "clip"],
  ["Host", (one) => one.host ?? NONE],
  ["Partitions", (one) => count(one.partitions_count), "number"],
];

const isStalled = (one) => one.stalled_offset !== undefined;

function stall(one, mayRead) {
  if (!isStalled(one)) return null;
  const position = queryString({ partition: String(one.partition), from: `offset:${one.stalled_offset}` });
  return html`
    <${Badge} tone="warn">Stalled<//>${" "}
    ${mayRead(one.topic) && html`<a href="${link("topics", one.topic, "messages")}${position}">Show blocking record</a>`}`;
}

function Details({ group }) {
  const { read } = useRights();
  const rows = group.partitions.toSorted((a, b) => isStalled(b) - isStalled(a));
  const columns = rows.some(isStalled)
    ? PARTITIONS.toSpliced(2, 0, ["State", (one) => stall(one, read)])
    : PARTITIONS;
  const stats = [
    ["Lag", lag(group.lag), group.lag_s > 0 && `${duration(group.lag_s)} behind`],
    ["Members", count(group.members_count), group.assignor],
    ["Generation", count(group.generation)],
  ];
  return html`
    <${DiagnosisNotice} diagnosis=${group.diagnosis} />
    <${Stats} items=${stats} />
    <${Card} title="Partitions"
      note=${rows.some((one) => one.committed_offset === null && one.lag === null) && "Without a commit, the consumers decide where they start"}>
      <${Table} columns=${columns} rows=${rows} rowProps=${(one) => ({ class: isStalled(one) ? "stalled" : "" })}>
        <${Empty} title="No offsets" />
      <//>
    <//>
    <${Card} title="Members" note="Coordinator: ${group.coordinator}">
      <${Table} columns=${MEMBERS} rows=${group.members}><${Empty} title="No members" /><//>
    <//>`;
}

export function Group({ name }) {
  // A browser resolves these path segments even when they are escaped.
  if (name !== "." && name !== "..") return html`<${GroupPage} name=${name} />`;
  return html`
    <${Header} section="groups" title=${name} />
    <${Empty} title="A browser cannot request this name">Use <code>sprawlctl group show ${name}</code>.<//>`;
}

function GroupPage({ name }) {
  const path = `v1/consumer-groups/${encodeURIComponent(name)}`;
  const resource = useResource((signal) => get(path, {}, signal), [name], POLL_MS);
  const group = resource.data;
  return html`
    <${Header} section="groups" title=${name} badge=${group && html`<${GroupState} group=${group} />`}>
      ${group?.topics.length > 0 && isAuthorized(group, "reset") && html`
        <${ResetOffsets} path=${path} topics=${group.topics} onDone=${resource.reload} />`}
      ${group?.state === "empty" && isAuthorized(group, "delete") && html`
        <${DialogButton} danger label="Delete" title="Delete consumer group" confirmName=${name} onDone=${() => navigate(link("groups"))}
          changes=${() => [{ method: "DELETE", path }]}>
          <p>This discards its committed offsets. The topics keep their messages.</p>
        <//>`}
    <//>
    <${Loaded} resource=${resource}>${() => html`<${Details} group=${group} />`}<//>`;
}
