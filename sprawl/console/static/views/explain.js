// Finds a message by ID, and explains where it is stored and what each subscription did with it.
import { Badge, Empty, Loaded } from "../components/feedback.js";
import { Field, submit } from "../components/form.js";
import { MessageDetails } from "../components/messages.js";
import { Card, Facts, Header } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { count, sentence, time } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link, navigate, queryString } from "../lib/router.js";
import { CancelJob } from "./message-cancel.js";

// Any other ID is an idempotency key, whose spaces are significant.
const BROKER_ID = /^[a-z2-7]{13}-\d+-\d+$/;
const TONES = { acknowledged: "good", dead_lettered: "bad", blocked: "warn", delayed: "warn", skipped: "warn" };
const related = (id, label) => id && html` · <a href=${link("messages", id)}>${label}</a>`;
const COLUMNS = [
  ["Subscription", ({ subscription: name }) => html`<a href=${link("subscriptions", name)}>${name}</a>`, "name"],
  ["State", ({ state }) => html`<${Badge} tone=${TONES[state]}>${sentence(state.replace("_", "-"))}<//>`],
  ["Attempts", (one) => count(one.attempts), "number"],
  ["Reason", (one) => [
    sentence(one.reason),
    related(one.blocked_by, "Blocking message"),
    related(one.dead_letter, "Dead letter"),
  ], "wrap"],
];

function Content({ path }) {
  const resource = useResource((signal) => get(path, {}, signal), [path]);
  return html`
    <${Card} title="Content">
      <${Loaded} resource=${resource}>${(message) => html`<${MessageDetails} message=${message} />`}<//>
    <//>`;
}

function Explanation({ id, subscription }) {
  const path = `v1/messages/${encodeURIComponent(id)}`;
  const resource = useResource((signal) => get(`${path}:explain`, { subscription }, signal), [subscription], 5000);
  return html`
    <${Loaded} resource=${resource}>
      ${({ subscriptions, subscriptions_count: total, ...message }) => html`
        <${Card} title="Delivery" note=${subscriptions.length < total && `${subscriptions.length} of ${total}`}
          actions=${html`<${CancelJob} id=${message.id} deliveries=${subscriptions} reload=${resource.reload} />`}>
          <${Table} columns=${COLUMNS} rows=${subscriptions}>
            <${Empty} title="No subscription reads this topic" />
          <//>
        <//>
        <${Content} path=${`v1/messages/${message.id}`} />
        <${Card} title="Storage">
          <${Facts} items=${[
            ["Topic", html`<a href=${link("topics", message.topic)}>${message.topic}</a>`],
            ["Position", `Partition ${message.partition}, offset ${message.offset}`],
            ["Tier", sentence(message.tier)],
            ["Leader", message.leader],
            ["In-sync replicas", `${message.isr.join(", ")} (${message.isr.length} of ${message.replicas.length})`],
            ["Expires", message.expires && `${time(message.expires)} (${message.expires_by})`],
          ]} />
        <//>`}
    <//>`;
}

export function Explain({ name, query }) {
  const search = ({ id, subscription }) =>
    navigate(link("messages", BROKER_ID.test(id.trim()) ? id.trim() : id) + queryString({ subscription: subscription.trim() }));
  return html`
    <${Header} title="Find message" />
    <${Card}>
      <form key=${query.subscription} class="toolbar" onSubmit=${submit(search)}>
        <${Field} label="Message ID" name="id" type="search" size="36" required defaultValue=${name} />
        <${Field} label="Subscription" name="subscription" placeholder="All" defaultValue=${query.subscription} />
        <button class="primary">Explain</button>
      </form>
      ${!name && html`
        <${Empty} title="What happened to a message?">
          Enter the ID from a receipt to see its state in every subscription, or to cancel it.
        <//>`}
    <//>
    ${name && html`<${Explanation} id=${name} subscription=${query.subscription} />`}`;
}
