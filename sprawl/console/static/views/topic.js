import { DialogButton } from "../components/dialog.js";
import { Badge, Loaded } from "../components/feedback.js";
import { Card, Header, Stats, Tabs } from "../components/page.js";
import { Table } from "../components/table.js";
import { TIER_COLUMNS, storedBytes } from "../components/tiers.js";
import { loadOptionalActivity } from "../lib/activity.js";
import { get, topicPath } from "../lib/api.js";
import { bytes, compact, count, sum } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate, queryString } from "../lib/router.js";
import { record } from "../lib/samples.js";
import { Consumers } from "./topic-consumers.js";
import { Messages } from "./topic-messages.js";
import { MirrorStatus } from "./topic-mirror.js";
import { Publish } from "./topic-publish.js";
import { EditTopic, TopicSettings } from "./topic-settings.js";
import { LiveTail } from "./topic-tail.js";
import { TransactionNotice } from "./topic-transactions.js";
import { DeletedNotice } from "./topics-deleted.js";

const PARTITION_COLUMNS = [
  ["Partition", (one) => one.partition],
  ["Leader", (one) => one.leader ?? html`<${Badge} tone="bad">No leader<//>`],
  ["In sync", ({ isr, replicas }) => html`
    <${Badge} tone=${isr.length < replicas.length ? "warn" : "good"}>${isr.length} of ${replicas.length}<//>`],
  ["First offset", (one) => String(one.low_offset), "number mono"],
  ["Next offset", (one) => String(one.high_offset), "number mono"],
  ...TIER_COLUMNS,
];

/** Return a topic with its publish `rate` since the previous poll. */
async function load(name, signal) {
  const topic = await get(topicPath(name), {}, signal);
  const end = sum(topic.partitions, (one) => Number(one.high_offset));
  const [times, ends] = record(`topic/${topic.topic_id}`, [end]);
  const previous = ends.at(-2) ?? null;
  const elapsed = times.at(-1) - times.at(-2);
  // Transaction markers take offsets too.
  const hasMarkers = topic.partitions.some((one) => one.last_stable_offset !== undefined);
  if (previous !== null && !hasMarkers) return { ...topic, rate: Math.max(0, end - previous) / elapsed };
  const recorded = await loadOptionalActivity({ scope: "topics", name, count: 1 }, signal);
  return { ...topic, rate: recorded.latest(name, "published_per_s") };
}

function Partitions({ topic }) {
  return html`<${Card}><${Table} columns=${PARTITION_COLUMNS} rows=${topic.partitions} /><//>`;
}

function Totals({ topic: { partitions, ...topic } }) {
  const size = (tier) =>
    partitions[0].tiers[tier] ? bytes(sum(partitions, (one) => storedBytes(one.tiers, tier))) : "Off";
  return html`<${Stats} items=${[
    ["Messages", count(topic.messages)],
    ["Published", compact(topic.rate), "msg/s"],
    ["Partitions", count(partitions.length)],
    ["In memory", size("memory")],
    ["On disk", size("disk")],
    ["Only in cloud", size("cloud")],
  ]} />`;
}

function Actions({ topic: { name }, reload }) {
  return html`
    <${DialogButton} danger label="Purge" title="Purge topic" confirmName=${name} onDone=${reload}
      changes=${() => [{ method: "POST", path: `${topicPath(name)}:purge`, body: {} }]}>
      <p>This permanently removes the current messages, even unacknowledged ones. Later messages stay.</p>
    <//>
    <${DialogButton} danger label="Delete" title="Delete topic" confirmName=${name} onDone=${() => navigate(link("topics"))}
      changes=${() => [{ method: "DELETE", path: topicPath(name) }]}>
      <p>For 24 hours, you can restore the topic and its messages from the list of deleted topics.</p>
    <//>`;
}

export function Topic({ name, tab, query }) {
  const rights = useRights();
  const resource = useResource((signal) => load(name, signal), [name], 3000);
  const { data, error, reload } = resource;
  const isMirror = data?.config.mirror?.promoted === false;
  const tabs = [
    rights.fetch(name) && ["messages", "Messages", Messages],
    rights.fetch(name) && ["tail", "Live tail", LiveTail],
    isMirror && ["mirror", "Mirror", MirrorStatus],
    !isMirror && rights.publish(name) && ["publish", "Publish", Publish],
    ["consumers", "Consumers", Consumers],
    ["partitions", "Partitions", Partitions],
    ["settings", "Settings", TopicSettings],
  ];
  return html`
    <${Header} section="topics" title=${name} badge=${isMirror && html`<${Badge}>Read-only mirror<//>`}>
      ${rights.manage(name) && data && html`
        <${EditTopic} topic=${data} reload=${reload} />
        <${Actions} topic=${data} reload=${reload} />`}
      ${rights.manage(name) && error?.status === 404 && html`
        <a class="button" href=${link("topics") + queryString({ deleted: 1, q: name })}>Look in deleted topics</a>`}
    <//>
    <${Loaded} resource=${resource}>
      ${(topic) => html`
        <${TransactionNotice} topic=${topic} reload=${reload} />
        <${Totals} topic=${topic} />
        <${Tabs} key=${topic.topic_id} base=${link("topics", name)} tabs=${tabs} selected=${tab}
          ...${{ topic, query, reload }} />`}
    <//>
    ${error?.status === 404 && html`<${DeletedNotice} name=${name} reload=${reload} />`}
    ${error?.status === 404 && rights.publish(name) && html`
      <${Publish} title="Publish the first message" topic=${{ name, partitions: [] }} reload=${reload} />`}`;
}
