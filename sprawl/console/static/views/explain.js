// Explains where a message is stored and what each subscription did with it.
import { Empty, Loaded } from "../components/feedback.js";
import { stateBadge } from "../components/job-state.js";
import { MessageDetails } from "../components/messages.js";
import { Card, Facts } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { count, sentence, time } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, queryString, withQuery } from "../lib/router.js";

const related = (id, label, subscription) => id && html` · <a href=${link("messages", id) + queryString({ subscription })}>${label}</a>`;
const COLUMNS = [
  ["Subscription", ({ subscription: name }) => html`<a href=${link("subscriptions", name)}>${name}</a>`, "name"],
  ["State", stateBadge],
  ["Attempts", (one) => count(one.attempts), "number"],
  ["Reason", (one) => [
    sentence(one.reason),
    related(one.blocked_by, "Blocking message", one.subscription),
    related(one.dead_letter, "Dead letter"),
  ], "wrap"],
];
const DETAILS = ["", ({ subscription }) =>
  html`<a href=${withQuery({ subscription })} aria-label="Attempts in ${subscription}">Show attempts</a>`, "action"];

function Content({ path }) {
  const resource = useResource((signal) => get(path, {}, signal), [path]);
  return html`
    <${Card} title="Content">
      <${Loaded} resource=${resource}>${(message) => html`<${MessageDetails} message=${message} />`}<//>
    <//>`;
}

function Stored({ message }) {
  return html`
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
    <//>`;
}

export function Explanation({ resource }) {
  const { visibleOnly } = useRights();
  return html`
    <${Loaded} resource=${resource}>
      ${({ subscriptions, subscriptions_count: total, ...message }) => html`
        <${Card} title="Delivery" note=${subscriptions.length < total && `${subscriptions.length} of ${total}`}>
          <div class="deliveries">
            <${Table} columns=${total > 1 ? [...COLUMNS, DETAILS] : COLUMNS} rows=${subscriptions}>
              <${Empty} title="No subscription${visibleOnly} reads this topic" />
            <//>
          </div>
        <//>
        ${message.tier === "removed"
          ? html`<${Card}><${Empty} title="The topic no longer stores this message" /><//>`
          : html`<${Stored} message=${message} />`}`}
    <//>`;
}
