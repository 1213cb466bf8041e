// @ts-check
// Cancels a job that waits or runs.
import { DialogButton } from "../components/dialog.js";
import { Field, options } from "../components/form.js";
import { Facts } from "../components/page.js";
import { html } from "../lib/preact.js";

/** @typedef {{subscription: string, state: string, stopping?: boolean}} Delivery */

const CANCELLABLE_STATES = ["waiting", "delayed", "blocked", "leased"];

/** @type {Record<string, string>} */
const TOO_LATE = { leased: "a consumer is processing it", settled: "it is already finished" };

/** @type {(delivery: Delivery) => boolean} */
const isCancellable = ({ state, stopping }) => CANCELLABLE_STATES.includes(state) && !stopping;

/**
 * A button that cancels a message in one or all of the subscriptions in which it is unfinished.
 * @param {{id: string, name?: string | null, facts?: [string, unknown][], deliveries: Delivery[], reload: () => void}} props
 *   `name` is the publisher's ID, if it is known. `facts` help to recognize the job.
 */
export function CancelJob({ id, name: publisherId, facts, deliveries, reload }) {
  const names = deliveries.filter(isCancellable).map((one) => one.subscription);
  /** @param {{subscriptions: {name: string, result: string, stopping?: boolean}[]}[]} responses */
  function finish(...responses) {
    if (!responses.length) throw new Error("Too late: the job is already finished or cancelled.");
    const late = responses.flatMap((one) => one.subscriptions).filter(({ result, stopping }) => result !== "cancelled" && !stopping);
    if (late.length) throw new Error(late.map(({ name, result }) => `Too late for ${name}: ${TOO_LATE[result]}.`).join(" "));
    reload();
  }
  // The caller may lack the rights for other subscriptions, so name each one.
  /** @param {{subscription: string}} values */
  const changes = ({ subscription }) => (subscription ? [subscription] : names).map((name) =>
    ({ method: "POST", path: `v1/messages/${id}:cancel`, body: { subscription: name } }));
  const choices = Object.fromEntries(names.map((name) => [name, name]));
  // The button is only hidden, so that an open dialog survives when the job finishes.
  return html`
    <span class=${names.length ? "" : "unavailable"}>
      <${DialogButton} danger label="Cancel job" title="Cancel job ${publisherId ?? id}" dismissLabel="Keep job"
        changes=${changes} onDone=${finish}>
        <p>Message <code>${id}</code> will not start again. The topic keeps it.</p>
        ${deliveries.some(({ state }) => state === "leased") && html`
          <p>
            The running attempt stops only if its handler checks for cancellation. A Celery task, an SQS consumer or a
            webhook request runs to the end; stop a Celery task with <code>revoke(terminate=True)</code>.
          </p>`}
        <p>This also cancels any child jobs that it has started, at any depth.</p>
        ${facts && html`<${Facts} items=${facts} />`}
        <${Field} as="select" label="Subscription" name="subscription">
          ${names.length > 1 && html`<option value="">All ${names.length} in which it is unfinished</option>`}
          ${options(choices)}
        <//>
      <//>
    </span>`;
}
