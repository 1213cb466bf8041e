import { html } from "../lib/preact.js";
import { link } from "../lib/router.js";
import { DiagnosisBadge } from "./diagnosis.js";
import { Badge } from "./feedback.js";

export function SubscriptionState({ subscription: { error, paused, endpoint, consumers, in_flight, diagnosis } }) {
  if (error) return html`<span title=${error.detail}><${Badge} tone="bad">Unavailable<//></span>`;
  if (paused) return html`<${Badge} tone="warn">Paused<//>`;
  if (endpoint && endpoint.circuit !== "closed") return html`<${Badge} tone="bad">Webhook failing<//>`;
  if (diagnosis) return html`<${DiagnosisBadge} diagnosis=${diagnosis} />`;
  if (endpoint || consumers || in_flight) return html`<${Badge} tone="good">Active<//>`;
  return html`<${Badge}>Idle<//>`;
}

/** List topics and patterns. Only a topic has a page to link to. */
export function TopicLinks({ topics }) {
  return topics.map((topic, index) => [
    index > 0 && ", ",
    /[*>]/.test(topic) ? topic : html`<a href=${link("topics", topic)}>${topic}</a>`,
  ]);
}
