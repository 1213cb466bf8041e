import { Sparkline } from "../components/chart.js";
import { DialogButton } from "../components/dialog.js";
import { Empty, Loaded } from "../components/feedback.js";
import { Field, Search, options } from "../components/form.js";
import { Card, Header } from "../components/page.js";
import { SubscriptionState, TopicLinks } from "../components/subscription-state.js";
import { Pager, Table } from "../components/table.js";
import { list, request, subscriptionPath } from "../lib/api.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";
import { loadSubscription } from "../lib/subscriptions.js";

const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("subscriptions", name)} title=${name}>${name}</a>`, "name"],
  ["State", (one) => html`<${SubscriptionState} subscription=${one} />`],
  ["Topics", (one) => html`<${TopicLinks} topics=${one.topics} />`, "clip"],
  ["Backlog", (one) => count(one.backlog), "number"],
  ["Trend", (one) => html`<${Sparkline} values=${one.history?.[1] ?? []} />`],
  ["Oldest", (one) => duration(one.backlog ? one.backlog_s : null), "number"],
  ["In flight", (one) => count(one.in_flight), "number"],
  ["Dead-lettered", (one) => count(one.dead_letters), "number"],
];

/** Load a page with statistics. Each subscription has its own owner, so each can fail separately. */
async function load({ q, page }, signal) {
  const { items, next } = await list("subscriptions", { prefix: q, page, limit: 25 }, signal);
  const describe = async (item) => ({
    ...item,
    ...(await loadSubscription(item.name, signal).catch((error) => ({ error }))),
  });
  return { items: await Promise.all(items.map(describe)), next };
}

async function create({ name, topics, from }) {
  const body = { topics: topics.split(/[\s,]+/).filter(Boolean), from };
  await request("PUT", subscriptionPath(name.trim()), { body });
  navigate(link("subscriptions", name.trim()));
}

export function Subscriptions({ query }) {
  const { admin, caller } = useRights();
  const page = useResource((signal) => load(query, signal), [query], 4000);
  return html`
    <${Header} title="Subscriptions">
      <${Search} label="Filter by prefix" value=${query.q} />
      ${(admin || caller.read.length > 0) && html`
        <${DialogButton} primary label="Create subscription" action=${create}>
          <${Field} label="Name" name="name" required placeholder="billing" />
          <${Field} label="Topics or patterns" name="topics" required placeholder="orders.*, refunds" />
          <${Field} as="select" label="Start at" name="from">
            ${options({ earliest: "Oldest message", latest: "Next new message" })}
          <//>
        <//>`}
    <//>
    <${Card}>
      <${Loaded} resource=${page}>
        ${({ items, next }) => html`
          <${Table} columns=${COLUMNS} rows=${items}>
            <${Empty} title=${query.q ? "No matching subscriptions" : "No subscriptions yet"}>
              ${query.q
                ? `No name starts with “${query.q}”.`
                : "A subscription distributes messages among workers and retries failures."}
            <//>
          <//>
          <${Pager} query=${query} next=${next} />`}
      <//>
    <//>`;
}
