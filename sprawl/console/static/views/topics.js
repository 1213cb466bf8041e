import { DialogButton } from "../components/dialog.js";
import { Empty, Loaded } from "../components/feedback.js";
import { Field, Search } from "../components/form.js";
import { Card, Header } from "../components/page.js";
import { Pager, Table } from "../components/table.js";
import { TIER_COLUMNS } from "../components/tiers.js";
import { find, list, request, topicPath } from "../lib/api.js";
import { ago, bytes, count } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";

const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("topics", name)} title=${name}>${name}</a>`, "name"],
  ["Partitions", (topic) => count(topic.partitions), "number"],
  ["Messages", (topic) => count(topic.messages), "number"],
  ["Size", (topic) => bytes(topic.bytes), "number"],
  ...TIER_COLUMNS,
  ["Last message", (topic) => ago(topic.newest), "number muted"],
];

async function create(values) {
  const name = values.name.trim();
  // PUT would add partitions to an existing topic, which cannot be undone.
  if (await find(topicPath(name))) throw new Error(`Topic ${name} already exists`);
  await request("PUT", topicPath(name), { body: { partitions: Number(values.partitions) } });
  navigate(link("topics", name));
}

function NoTopics({ query }) {
  const { admin } = useRights();
  if (query.page) return html`<${Empty} title="No more topics" />`;
  if (query.q) return html`<${Empty} title="No matching topics">No name contains “${query.q}”.<//>`;
  return html`
    <${Empty} title="No topics yet">
      ${admin ? "Create one, or publish a message:" : "Only topics that you may use are listed."}
      ${admin && html`<pre>sprawlctl -n ${location.origin} publish -t orders -m hello</pre>`}
    <//>`;
}

export function Topics({ query }) {
  const { admin, caller } = useRights();
  const filter = { search: query.q, page: query.page, limit: 50 };
  // With restricted rights, the node may have to scan every topic to fill a page.
  const topics = useResource((signal) => list("topics", filter, signal), [filter], admin ? 5000 : 60_000);
  return html`
    <${Header} title="Topics">
      <${Search} label="Search topics" value=${query.q} />
      ${admin && html`
        <${DialogButton} primary label="Create topic" action=${create}>
          <${Field} label="Name" name="name" required placeholder="orders.created" />
          <${Field} label="Partitions" name="partitions" type="number" min="1" defaultValue="1" required />
        <//>`}
      ${!admin && caller.publish.length > 0 && html`
        <${DialogButton} label="Open topic" action=${({ name }) => navigate(link("topics", name.trim()))}>
          <${Field} label="Name of a new or existing topic" name="name" required />
        <//>`}
    <//>
    <${Card}>
      <${Loaded} resource=${topics}>
        ${({ items, next }) => html`
          <${Table} columns=${COLUMNS} rows=${items}><${NoTopics} query=${query} /><//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
