// @ts-check
// The subscriptions and consumer groups that read a topic.
import { Empty, Loaded } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { Table } from "../components/table.js";
import { count } from "../lib/format.js";
import { loadGroups, loadSubscriptions } from "../lib/lists.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { GROUP_COLUMNS } from "./groups.js";
import { CreateSubscription } from "./subscription-settings.js";
import { SUBSCRIPTION_COLUMNS } from "./subscriptions.js";

/** @import { Page, Query, Topic } from "../lib/types.js" */

// The node cannot list groups by topic, so the browser filters this many.
const GROUPS_CHECKED_MAX = 1000;

/** @param {{topic: Topic, query: Query}} props */
export function Consumers({ topic: { name }, query }) {
  const { read, visibleOnly } = useRights();
  const subscriptions = useResource(
    (/** @type {AbortSignal} */ signal) => loadSubscriptions({ ...query, topic: name }, signal), [query], 4000);
  const groups = useResource(
    (/** @type {AbortSignal} */ signal) => loadGroups({}, signal, GROUPS_CHECKED_MAX), [], 10_000);
  const groupsNote = groups.data?.next ? `among the first ${count(GROUPS_CHECKED_MAX)} groups` : "";
  return html`
    <${Card} title="Subscriptions" actions=${read(name) && html`<${CreateSubscription} topic=${name} />`}>
      <${SortedTable} columns=${SUBSCRIPTION_COLUMNS} resource=${subscriptions} query=${query}>
        <${Empty} title="No subscription${visibleOnly} reads this topic" />
      <//>
    <//>
    <${Card} title="Consumer groups" note=${groupsNote}>
      <${Loaded} resource=${groups}>
        ${(/** @type {Page<{topics: string[]}>} */ { items }) => html`
          <${Table} columns=${GROUP_COLUMNS} rows=${items.filter(({ topics }) => topics.includes(name))}>
            <${Empty} title="No consumer group${visibleOnly} reads this topic" />
          <//>`}
      <//>
    <//>`;
}
