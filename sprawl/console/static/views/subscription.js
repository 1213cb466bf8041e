import { Chart } from "../components/chart.js";
import { DiagnosisNotice } from "../components/diagnosis.js";
import { DialogButton } from "../components/dialog.js";
import { Empty, Failure, Loaded, Notice } from "../components/feedback.js";
import { Card, Header, Stats, Tabs } from "../components/page.js";
import { SubscriptionState, TopicLinks } from "../components/subscription-state.js";
import { Table } from "../components/table.js";
import { loadOptionalActivity } from "../lib/activity.js";
import { post, subscriptionPath } from "../lib/api.js";
import { bytes, count, duration, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useAction, useResource } from "../lib/resource.js";
import { isAuthorized } from "../lib/rights.js";
import { link, navigate, queryString } from "../lib/router.js";
import { filteredCount, loadSubscription } from "../lib/subscriptions.js";
import { DeadLetters } from "./subscription-dead-letters.js";
import { SubscriptionKeys } from "./subscription-keys.js";
import { SubscriptionMessages } from "./subscription-messages.js";
import { Seek } from "./subscription-seek.js";
import { EditSubscription, SubscriptionSettings } from "./subscription-settings.js";
import { SubscriptionWorkers } from "./subscription-workers.js";

const BACKLOG = [
  { label: "Due", color: "accent", kind: "area" },
  { label: "Backlog", color: "violet" },
  { label: "Leased", color: "teal" },
];
const AGE = [{ label: "Age", color: "violet", kind: "area" }];

function Backlog({ subscription, rights }) {
  const { name, partitions, partitions_count, history } = subscription;
  const recorded = useResource((signal) => loadOptionalActivity({ scope: "subscriptions", name }, signal), [name], 30_000);
  const [times, due, backlog, inFlight, age] =
    recorded.data?.columns(name, ["due", "backlog", "in_flight", "backlog_s"], history) ?? history;
  function explain(one) {
    const id = `${one.topic_id}-${one.partition}-${one.cursor}`;
    return html`<a href=${link("messages", id) + queryString({ subscription: name })}>Explain</a>`;
  }
  const columns = [
    ["Topic", ({ topic }) =>
      topic.startsWith("~redrive.") ? "Redriven messages" : html`<${TopicLinks} topics=${[topic]} />`, "name"],
    ["Partition", (one) => one.partition, "number"],
    ["Position", (one) => String(one.cursor), "number mono"],
    ["End", (one) => String(one.end), "number mono"],
    ["Backlog", (one) => count(one.backlog), "number"],
    ["Leased", (one) => count(one.in_flight), "number"],
    ["Oldest message", (one) => rights.consume && one.backlog > 0 && explain(one), "number"],
  ];
  const note = partitions.length < partitions_count && `${partitions.length} of ${count(partitions_count)}`;
  return html`
    <div class="columns">
      <${Card} title="Backlog" note=${`${filteredCount(subscription, subscription.backlog)} message${subscription.backlog === 1 ? "" : "s"}, ${bytes(subscription.backlog_bytes)}`}>
        <${Chart} label="Backlog" data=${[times, due, backlog, inFlight]} series=${BACKLOG} partialUntil=${recorded.data?.partialUntil} />
      <//>
      <${Card} title="Oldest unacknowledged message">
        <${Chart} label="Backlog age" data=${[times, age]} series=${AGE} format=${duration}
          partialUntil=${recorded.data?.partialUntil} />
      <//>
    </div>
    <${Card} title="Partitions" note=${note}>
      <${Table} columns=${columns} rows=${partitions}>
        <${Empty} title=${partitions_count ? "No backlog" : "No matching topic exists yet"} />
      <//>
    <//>`;
}

function Summary({ subscription: one }) {
  return html`
    ${one.endpoint?.failures > 0 && html`<${Notice} tone="warn">The webhook fails: ${one.endpoint.cause}<//>`}
    ${one.lost > 0 && one.diagnosis?.code !== "messages_lost" && html`<${Notice} tone="warn">Lost ${plural(one.lost, "unacknowledged message")}.<//>`}
    <${Stats} items=${[
      ["Due", filteredCount(one, one.due), one.due > 0 && `oldest ${duration(one.backlog_s)}`],
      ["Waiting", filteredCount(one, one.states?.waiting)],
      ["Delayed", count(one.states?.delayed), one.states?.retrying > 0 && `${count(one.states.retrying)} to retry`],
      ["Blocked", count(one.states?.blocked)],
      ["Leased", count(one.in_flight), one.consumers ? `by ${plural(one.consumers, "consumer")}` : "no consumers"],
      ["Dead letters", count(one.dead_letter_depth), one.dead_letters > one.dead_letter_depth && `${count(one.dead_letters)} so far`],
      ...(one.filtered > 0 ? [["Filtered", count(one.filtered)]] : []),
    ]} />`;
}

/** Return the [URL, label] of the tab that shows the cause of a diagnosis, if there is one. */
function relatedTab({ name, diagnosis, states, dead_letter_depth }, rights) {
  const tab = (path, label) => [`${link("subscriptions", name)}/${path}`, label];
  if (["topic_deleted", "open_transaction"].includes(diagnosis?.code)) {
    return [link("topics", diagnosis.detail.match(/topic ([^ ]+)/i)[1]), "Open the topic"];
  }
  if (!rights.consume) return null;
  if (diagnosis?.action.includes("subscription key ls")) return tab("keys", "Show keys");
  if (diagnosis?.code === "unknown_task") return tab("messages", "Show messages");
  if (["handler_stuck", "long_running", "leases_expiring"].includes(diagnosis?.code)) return tab("workers", "Show workers");
  if (!["retry_blocks_key", "deliveries_failing"].includes(diagnosis?.code)) return null;
  if (states.delayed > 0) return tab("messages?state=delayed", "Show delayed messages");
  return dead_letter_depth > 0 && rights.deadLetters ? tab("dead-letters", "Show dead letters") : null;
}

/** Say why controls are hidden. */
function MissingRight({ subscription: { name, config }, rights }) {
  const grant = html`<code>--subscription ${name}</code>`;
  let text = null;
  if (!rights.consume) text = html`Using this subscription needs the right to read its topics and, unless you created it, the grant ${grant}.`;
  else if (!rights.manage && (config.push || config.hold_retention)) text = "Only an admin can change a subscription that has a webhook or holds retention.";
  else if (!rights.manage) text = html`Changing this subscription needs the grant ${grant}.`;
  else if (!rights.own) text = html`Deleting this subscription or purging its dead letters needs the grant ${grant}.`;
  return text && html`<p class="muted missing-right">${text}</p>`;
}

export function Subscription({ name, tab, query }) {
  const resource = useResource((signal) => loadSubscription(name, signal), [name], POLL_MS);
  const { data: subscription, reload } = resource;
  const rights = {
    consume: isAuthorized(subscription, "consume"),
    changeMessages: isAuthorized(subscription, "change_messages"),
    deadLetters: isAuthorized(subscription, "list_dead_letters"),
    manage: isAuthorized(subscription, "manage"),
    own: isAuthorized(subscription, "own"),
  };
  const path = subscriptionPath(name);
  const toggle = useAction(() => post(`${path}:${subscription.paused ? "resume" : "pause"}`).then(reload), [subscription?.paused]);
  const tabs = [
    ["backlog", "Backlog", Backlog],
    rights.consume && ["messages", "Messages", SubscriptionMessages],
    rights.consume && !subscription.config.push && ["workers", "Workers", SubscriptionWorkers],
    rights.consume && ["keys", "Keys", SubscriptionKeys],
    rights.deadLetters && ["dead-letters", "Dead letters", DeadLetters],
    ["settings", "Settings", SubscriptionSettings],
  ];
  const badge = subscription && html`<${SubscriptionState} subscription=${subscription} />`;
  return html`
    <${Header} section="subscriptions" title=${name} badge=${badge}>
      ${rights.manage && html`
        <${EditSubscription} subscription=${subscription} reload=${reload} />
        <button onClick=${toggle.run}>${subscription.paused ? "Resume" : "Pause"}</button>
        <${Seek} subscription=${subscription} onDone=${reload} />`}
      ${rights.own && html`
        <${DialogButton} danger label="Delete" title="Delete subscription" confirmName=${name} onDone=${() => navigate(link("subscriptions"))}
          changes=${() => [{ method: "DELETE", path }]}>
          <p>This disconnects its consumers and discards its progress. The topics keep their messages.</p>
        <//>`}
    <//>
    <${Failure} error=${toggle.error} />
    <${Loaded} resource=${resource}>
      ${() => html`
        <${DiagnosisNotice} diagnosis=${subscription.diagnosis} related=${relatedTab(subscription, rights)} />
        <${Summary} subscription=${subscription} />
        <${Tabs} base=${link("subscriptions", name)} tabs=${tabs} selected=${tab}
          ...${{ subscription, rights, query }} />
        <${MissingRight} subscription=${subscription} rights=${rights} />`}
    <//>`;
}
