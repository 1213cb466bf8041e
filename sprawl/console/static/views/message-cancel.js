// @ts-check
// Cancels a job, which is a message that a subscription has yet to deliver.
import { DialogButton } from "../components/dialog.js";
import { Field, options } from "../components/form.js";
import { post } from "../lib/api.js";
import { html } from "../lib/preact.js";

/** @typedef {{subscription: string, state: string}} Delivery */

const CANCELLABLE_STATES = ["waiting", "delayed", "blocked"];

/** @type {Record<string, string>} */
const TOO_LATE = { leased: "a consumer is processing it", settled: "it is already finished" };

/**
 * A button that cancels a message in one or all of the subscriptions in which it waits.
 * @param {{id: string, deliveries: Delivery[], reload: () => void}} props
 */
export function CancelJob({ id, deliveries, reload }) {
  const names = deliveries.filter(({ state }) => CANCELLABLE_STATES.includes(state)).map((one) => one.subscription);
  /** @param {{subscription: string}} values */
  async function cancel({ subscription }) {
    // The caller may lack the rights for other subscriptions, so name each one.
    /** @type {{subscriptions: {name: string, result: string}[]}[]} */
    const responses = await Promise.all((subscription ? [subscription] : names).map((name) =>
      post(`v1/messages/${id}:cancel`, { subscription: name })));
    const late = responses.flatMap((one) => one.subscriptions).filter(({ result }) => result !== "cancelled");
    if (late.length) throw new Error(late.map(({ name, result }) => `Too late for ${name}: ${TOO_LATE[result]}.`).join(" "));
    reload();
  }
  /** @param {{subscription: string}} values */
  const preview = ({ subscription }) => (subscription ? [subscription] : names).map((name) =>
    ({ method: "POST", path: `v1/messages/${id}:cancel`, body: { subscription: name } }));
  const choices = Object.fromEntries(names.map((name) => [name, name]));
  // The button is only hidden, so that an open dialog survives when a consumer takes the message.
  return html`
    <span class=${names.length ? "" : "unavailable"}>
      <${DialogButton} danger label="Cancel job" dismissLabel="Keep job" action=${cancel} preview=${preview}>
        <p>The subscription will not deliver this message. The topic keeps it.</p>
        <${Field} as="select" label="Subscription" name="subscription">
          ${names.length > 1 && html`<option value="">All ${names.length} in which it waits</option>`}
          ${options(choices)}
        <//>
      <//>
    </span>`;
}
