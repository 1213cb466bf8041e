// @ts-check
// Shows the state of a job, and the progress that its handler reports.
import { count, percent, sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge } from "./feedback.js";

/** @type {Record<string, string>} */
const TONES = { acknowledged: "good", dead_lettered: "bad", blocked: "warn", delayed: "warn", skipped: "warn" };

/** @type {(state: string) => string} */
export const stateLabel = (state) => sentence(state.replace("_", "-"));

/**
 * A worker can acknowledge a job that has failed, as Celery does. Its error is in `error` of a status, in
 * `last_error` of a listing, and in the `history` of an explanation.
 * @param {{state: string, stopping?: boolean, final?: boolean, error?: string | null, last_error?: string | null, history?: {error: string | null}[]}} job
 */
export function stateBadge({ state, stopping, final, error, last_error: lastError, history }) {
  if (state === "acknowledged" && (error || lastError || history?.at(-1)?.error)) {
    return final === false ? html`<${Badge} tone="warn">Retrying<//>` : html`<${Badge} tone="bad">Failed<//>`;
  }
  return html`<${Badge} tone=${stopping ? "warn" : TONES[state]}>${stopping ? "Stopping" : stateLabel(state)}<//>`;
}

/**
 * Interpret a number from 0 to 1, or an object with `done` and `total`. Return null for any other value.
 * @param {unknown} progress
 */
function measure(progress) {
  if (typeof progress === "number") {
    return progress >= 0 && progress <= 1 ? { ratio: progress, text: percent(100 * progress), isComplete: true } : null;
  }
  const { done, total, ...others } = /** @type {Record<string, unknown>} */ (progress ?? {});
  if (typeof done !== "number" || typeof total !== "number" || total <= 0) return null;
  return { ratio: done / total, text: `${count(done)} of ${count(total)}`, isComplete: !Object.keys(others).length };
}

/** @param {unknown} progress */
export function progressBar(progress) {
  const found = measure(progress);
  return found && html`
    <span class="usage"><progress aria-label="Progress" max="1" value=${found.ratio}></progress>${found.text}</span>`;
}

/**
 * Return a report as text, unless its bar already shows all of it.
 * @param {unknown} progress
 * @param {string} [source] Its JSON.
 * @returns {string | null}
 */
export function progressText(progress, source = "") {
  if (measure(progress)?.isComplete) return null;
  return typeof progress === "string" ? progress : source;
}
