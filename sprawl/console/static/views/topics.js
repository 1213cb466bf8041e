import { Sparkline } from "../components/chart.js";
import { DialogButton } from "../components/dialog.js";
import { Empty } from "../components/feedback.js";
import { Field, Search } from "../components/form.js";
import { Card, Header } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { TIER_COLUMNS } from "../components/tiers.js";
import { formatThroughput } from "../lib/activity.js";
import { ago, bytes, count } from "../lib/format.js";
import { loadTopics } from "../lib/lists.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";
import { CreateTopic } from "./topic-settings.js";

const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("topics", name)} title=${name}>${name}</a>`, "name", "name"],
  ["Msg/s", (topic) => formatThroughput(topic.rate), "number", "rate"],
  ["Trend", (topic) => html`<${Sparkline} values=${topic.trend} />`, "wide-only"],
  ["Messages", (topic) => count(topic.messages), "number", "messages"],
  ["Size", (topic) => bytes(topic.bytes), "number", "bytes"],
  ...TIER_COLUMNS,
  ["Partitions", (topic) => count(topic.partitions), "number", "partitions"],
  ["Last message", (topic) => ago(topic.newest), "number muted", "newest"],
];

function NoTopics({ query }) {
  const { admin, visibleOnly } = useRights();
  if (query.page) return html`<${Empty} title="No more topics" />`;
  if (query.q) return html`<${Empty} title="No matching topics">No name contains “${query.q}”.<//>`;
  return html`
    <${Empty} title="No topics${visibleOnly || " yet"}">
      ${admin ? "Create one, or publish a message:" : "Only topics that you may use are listed."}
      ${admin && html`<pre>sprawlctl -n ${location.origin} publish -t orders -m hello</pre>`}
    <//>`;
}

export function Topics({ query }) {
  const { admin, managesTopics, publishes } = useRights();
  // With restricted rights, the node may have to scan every topic to fill a page.
  const topics = useResource((signal) => loadTopics(query, signal), [query], admin ? 5000 : 60_000);
  return html`
    <${Header} title="Topics">
      <${Search} label="Search topics" value=${query.q} />
      ${managesTopics && html`<a class="button" href="#/topics?deleted=1">Deleted</a><${CreateTopic} />`}
      ${!admin && publishes && html`
        <${DialogButton} label="Open topic" action=${({ name }) => navigate(link("topics", name.trim()))}>
          <${Field} label="Name of a new or existing topic" name="name" required />
        <//>`}
    <//>
    <${Card}>
      <${SortedTable} columns=${COLUMNS} resource=${topics} query=${query}><${NoTopics} query=${query} /><//>
    <//>`;
}
