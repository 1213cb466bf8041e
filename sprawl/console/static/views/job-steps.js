// @ts-check
// A job's steps, waits, signals and children on its timeline, and the form that sends it a signal.
import { DialogButton } from "../components/dialog.js";
import { Field } from "../components/form.js";
import { Timeline } from "../components/job-timeline.js";
import { post } from "../lib/api.js";
import { count, time } from "../lib/format.js";
import { awaitedSignal, useChildren, useSteps } from "../lib/job-steps.js";
import { syntaxError } from "../lib/json.js";
import { html } from "../lib/preact.js";
import { link } from "../lib/router.js";

/**
 * @import { Entry } from "../components/job-timeline.js"
 * @import { JobStatus, StepEntry } from "../lib/types.js"
 * @import { Summary } from "./job-batches.js"
 */

const SHOWN_MAX = 1000;

/** @type {(id: string, batch: Summary | undefined) => unknown} */
function childrenOf(id, batch) {
  const counts = Object.entries(batch?.total_counts ?? {}).filter(([name, value]) => value && name !== "total");
  return html`
    <span class="children">
      <a href=${link("batches", id)}>${id}</a>${counts.map(([name, value]) => ` · ${count(value)} ${name}`)}
    </span>`;
}

/** @type {(step: StepEntry, batches: Map<string, Summary>) => Entry} */
function entryOf({ kind, name, at: ended, attempt, signal, until, job_batch: batchId }, batches) {
  const entry = { ended, tone: "", notes: [attempt ? `attempt ${attempt}` : null] };
  if (batchId) return { ...entry, title: `Children of ${name}`, detail: childrenOf(batchId, batches.get(batchId)) };
  switch (kind) {
    case "step": return { ...entry, title: `Step ${name}`, tone: "good" };
    case "cursor": return { ...entry, title: `Cursor ${name} saved` };
    case "signal": return { ...entry, title: `Signal ${name} arrived`, tone: "running" };
    case "received": return { ...entry, title: `Wait ${name} received ${signal}`, tone: "good" };
    case "elapsed": return { ...entry, title: `Wait ${name} elapsed` };
    case "wait": {
      const notes = [signal ? `for the signal ${signal}` : null, until ? `until ${time(until)}` : null];
      return { ...entry, title: `Wait ${name} began`, tone: "warn", notes };
    }
  }
}

/** @param {{job: JobStatus, awaited: string | undefined, reload: () => void}} props */
function SendSignal({ job: { id, subscription, publisher_id: key, final, state }, awaited, reload }) {
  /** @type {(values: {name: string, value: string}, signalId: string) => Promise<void>} */
  async function send({ name, value }, signalId) {
    const text = value.trim() || "null";
    const error = syntaxError(text);
    if (error) throw new Error(`The value is not JSON: ${error}`);
    // Send the text as typed. Parsing and encoding it would change its numbers.
    const fields = JSON.stringify({ name, id: signalId, subscription, idempotency_key: key });
    await post(`v1/messages/${id}:signal`, `{"value":{"json":${text}},${fields.slice(1)}`);
    reload();
  }
  // The button is only hidden, so that an open dialog survives when the job finishes.
  return html`
    <div class="job-section ${final && state !== "dead_lettered" ? "unavailable" : ""}">
      <${DialogButton} label="Send signal" action=${send}>
        <p>The job keeps the signal until one of its waits receives it. The console does not encrypt the value.</p>
        <${Field} label="Name" name="name" required maxlength="256" defaultValue=${awaited} />
        <${Field} as="textarea" label="Value, as JSON" name="value" rows="4" placeholder="null" />
      <//>
    </div>`;
}

/** @param {{job: JobStatus, reload: () => void}} props */
export function StepTimeline({ job, reload }) {
  const steps = useSteps(job);
  const batches = useChildren(job.id, steps);
  return html`
    ${job.timeline && html`<${SendSignal} job=${job} awaited=${awaitedSignal(steps)} reload=${reload} />`}
    ${steps.length > SHOWN_MAX && html`
      <p class="job-section muted">These are the last ${count(SHOWN_MAX)} of ${count(steps.length)} steps, waits and signals.</p>`}
    <${Timeline} job=${job} steps=${steps.slice(-SHOWN_MAX).map((one) => entryOf(one, batches))} />`;
}
