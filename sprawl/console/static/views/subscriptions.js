import { Sparkline } from "../components/chart.js";
import { EmptyList } from "../components/empty-list.js";
import { Search } from "../components/form.js";
import { Card, Header } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { SubscriptionState, TopicLinks } from "../components/subscription-state.js";
import { formatThroughput } from "../lib/activity.js";
import { count, duration } from "../lib/format.js";
import { loadSubscriptions } from "../lib/lists.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { filteredCount } from "../lib/subscriptions.js";
import { CreateSubscription } from "./subscription-settings.js";

export const SUBSCRIPTION_COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("subscriptions", name)} title=${name}>${name}</a>`, "name", "name"],
  ["Due", (one) => filteredCount(one, one.due), "number", "due"],
  ["Trend", (one) => html`<${Sparkline} values=${one.trend} />`, "wide-only"],
  ["Backlog", (one) => filteredCount(one, one.backlog), "number", "backlog"],
  ["Dead letters", (one) => count(one.dead_letter_depth), "number", "dead_letter_depth"],
  ["Oldest", (one) => duration(one.due ? one.backlog_s : null), "number", "backlog_s"],
  ["Acks/s", (one) => formatThroughput(one.rate), "number", "rate"],
  ["Leased", (one) => count(one.in_flight), "number", "in_flight"],
  ["State", (one) => html`<${SubscriptionState} subscription=${one} />`],
  ["Topics", (one) => html`<${TopicLinks} topics=${one.topics} />`, "clip"],
];

export function Subscriptions({ query }) {
  const { readsTopics } = useRights();
  const page = useResource((signal) => loadSubscriptions(query, signal), [query], 4000);
  return html`
    <${Header} title="Subscriptions">
      <${Search} label="Filter by prefix" value=${query.q} />
      ${readsTopics && html`<${CreateSubscription} />`}
    <//>
    <${Card}>
      <${SortedTable} columns=${SUBSCRIPTION_COLUMNS} resource=${page} query=${query}>
        <${EmptyList} noun="subscriptions" isFiltered=${Boolean(query.q)}>
          ${query.q
            ? `No name starts with “${query.q}”.`
            : "A subscription distributes messages among workers and retries failures."}
        <//>
      <//>
    <//>`;
}
