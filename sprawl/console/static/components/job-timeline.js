// @ts-check
// The attempts and steps of a job, on a time axis that runs from its publish to its latest event.
import { duration, time } from "../lib/format.js";
import { html } from "../lib/preact.js";

/**
 * @import { Attempt, JobStatus } from "../lib/types.js"
 *
 * @typedef {object} Entry
 * @property {string} title
 * @property {string} tone
 * @property {string | null} [started]
 * @property {string} [ended] Absent for the attempt that is running.
 * @property {(string | null | false)[]} [notes]
 * @property {string | null} [error]
 * @property {unknown} [detail]
 */

/** The width of the shortest bar, as a percentage of the axis. */
const BAR_WIDTH_MIN = 1.5;

/** @type {Record<string, [verb: string, tone: string]>} */
const OUTCOMES = {
  acknowledged: ["acknowledged", "good"],
  failed: ["failed", "bad"],
  expired: ["timed out", "warn"],
  cancelled: ["cancelled", "warn"],
};

/** @type {(ms: number) => string} */
function elapsed(ms) {
  if (ms < 1000) return `${Math.max(0, ms)} ms`;
  return ms < 60_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms / 1000);
}

/** @type {(attempt: Attempt) => Entry} */
function entryOf({ attempt, outcome, worker, started, ended, error, redriven }) {
  // These records end the job without an attempt of their own.
  if (outcome === "dead") return { title: "Dead-lettered", tone: "bad", ended };
  if (outcome === "cancelled" && !started) return { title: "Cancelled", tone: "warn", ended };
  const [verb, tone] = OUTCOMES[outcome === "acknowledged" && error ? "failed" : outcome] ?? [outcome, ""];
  const notes = [started && elapsed(Date.parse(ended) - Date.parse(started)), worker, redriven && "after a redrive"];
  return { title: `${attempt ? `Attempt ${attempt}` : "Attempt"} ${verb}`, tone, started, ended, notes, error };
}

/** @type {(job: JobStatus) => Entry[]} */
function entriesOf({ published, history, state, attempts, stopping, until, leased_at: started }) {
  /** @type {Entry[]} */
  const entries = [{ title: "Published", tone: "", ended: published }, ...history.map(entryOf)];
  if (state === "leased") {
    const title = `Attempt ${attempts ?? 1} is ${stopping ? "stopping" : "running"}`;
    entries.push({ title, tone: "running", started, notes: [until && `Its lease ends at ${time(until)}`] });
  }
  return entries;
}

/** @type {(entry: Entry) => number} */
const beginMs = ({ started, ended }) => Date.parse(started ?? ended ?? "") || Number.MAX_SAFE_INTEGER;

/** @param {{job: JobStatus, steps: Entry[]}} props */
export function Timeline({ job, steps }) {
  // The clocks of workers and nodes can differ, so each list keeps its own order.
  const pending = [...steps];
  const entries = entriesOf(job).flatMap((entry, index) => {
    const laterIndex = pending.findIndex((one) => beginMs(one) >= beginMs(entry));
    return index ? [...pending.splice(0, laterIndex < 0 ? pending.length : laterIndex), entry] : [entry];
  }).concat(pending);
  const times = entries.flatMap(({ started, ended }) => [started, ended]).flatMap((one) => (one ? [Date.parse(one)] : []));
  const firstMs = Math.min(...times);
  const spanMs = Math.max(1, Math.max(...times) - firstMs);
  const positionOf = (/** @type {string} */ text) => (Date.parse(text) - firstMs) / spanMs * (100 - BAR_WIDTH_MIN);
  /** @param {Entry} entry */
  function bar({ started, ended }) {
    if (!ended || !(job.history.length || steps.length)) return null;
    const start = positionOf(started ?? ended);
    const width = Math.max(0, positionOf(ended) - start) + BAR_WIDTH_MIN;
    return html`<svg aria-hidden="true"><rect x="${start}%" width="${width}%" height="100%" rx="3" /></svg>`;
  }
  return html`
    <ol class="timeline" aria-label="Attempts">
      ${entries.map((entry) => html`
        <li class=${entry.tone}>
          <div>
            <strong>${entry.title}</strong>
            <span class="muted">
              ${[(entry.started ?? entry.ended) && time(entry.started ?? entry.ended), ...entry.notes ?? []].filter(Boolean).join(" · ")}
            </span>
          </div>
          ${entry.detail}
          ${bar(entry)}
          ${entry.error && html`<pre tabindex="0">${entry.error}</pre>`}
        </li>`)}
    </ol>`;
}
