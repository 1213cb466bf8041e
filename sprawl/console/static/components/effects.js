// @ts-check
// Shows what a change would destroy or stop, in the words of the node's dry run.
import { Unconfirmed, applyChange, dryRun } from "../lib/changes.js";
import { sentence } from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { Notice } from "./feedback.js";

/**
 * @import { Change, Effect, Preview } from "../lib/changes.js"
 * @typedef {Record<string, string>} Values
 * @typedef {{change: Change, preview: Preview}} Step
 */

const DEBOUNCE_MS = 200;
const EDIT_EVENTS = ["input", "change"];

/** @param {{effects: Effect[] | null}} props Null while they are loading. */
export function Effects({ effects }) {
  return html`
    <div class="stack effects">
      ${effects === null && html`<p role="status">Checking the effects…</p>`}
      ${effects?.length === 0 && html`<p role="status">No unread message is lost, and nothing else stops.</p>`}
      ${effects?.map(({ text }) => html`<${Notice} tone="warn">${sentence(text)}<//>`)}
    </div>`;
}

/**
 * Preview a change. A failure does not block it, because the change may be the way out of an outage.
 * @param {Change} change
 * @returns {Promise<Step>}
 */
async function previewStep(change) {
  const preview = await dryRun(change).catch((/** @type {Error} */ { message }) =>
    ({ effects: [{ text: `the effects are unknown: ${message}` }], isUnchecked: true }));
  return { change, preview };
}

/**
 * Preview the requests of a form whenever its values change. `apply()` sends exactly those requests,
 * and returns their responses. If one has outgrown its preview, `view` then shows the new one.
 * @param {{current: HTMLFormElement}} form
 * @param {(values: Values) => Change[]} [changesOf] Without it, the form has no preview.
 */
export function useFormPreview(form, changesOf) {
  // Null while they are loading, and an error if the values describe no request.
  /** @type {[Step[] | Error | null | undefined, (steps: Step[] | Error | null | undefined) => void]} */
  const [steps, setSteps] = useState(changesOf && null);
  const currentChangesOf = useRef();
  currentChangesOf.current = changesOf;
  useLayoutEffect(() => {
    if (!changesOf) return undefined;
    const element = form.current;
    let timer = 0;
    let latest = 0;
    /** @param {number} attempt */
    async function load(attempt) {
      /** @type {Step[] | Error | undefined} */
      let found;
      try {
        const values = Object.fromEntries(new FormData(element));
        if (element.matches(":valid")) found = await Promise.all(currentChangesOf.current(values).map(previewStep));
      } catch (error) {
        found = /** @type {Error} */ (error);
      }
      if (attempt === latest) setSteps(found);
    }
    /** @param {Event} event */
    function onInput(event) {
      const { name, tagName } = /** @type {HTMLInputElement} */ (event.target);
      // A text field has reported its change before it loses the focus.
      if (name === "confirm" || (event.type === "change" && tagName !== "SELECT")) return;
      setSteps(null);
      clearTimeout(timer);
      timer = setTimeout(load, DEBOUNCE_MS, ++latest);
    }
    void load(latest);
    for (const type of EDIT_EVENTS) element.addEventListener(type, onInput);
    return () => {
      clearTimeout(timer);
      latest += 1;
      for (const type of EDIT_EVENTS) element.removeEventListener(type, onInput);
    };
  }, []);

  async function apply() {
    if (!Array.isArray(steps)) throw steps ?? new Error("The effects have not been checked yet.");
    const responses = [];
    for (const step of steps) {
      try {
        responses.push(await applyChange(step.change, step.preview));
      } catch (error) {
        // The form's values may have changed meanwhile, so only the old list is updated.
        if (error instanceof Unconfirmed) step.preview = error.preview;
        throw error;
      }
    }
    return responses;
  }

  const effects = steps instanceof Error
    ? [{ text: `the effects are unknown: ${steps.message}` }]
    : steps && steps.flatMap((step) => step.preview.effects);
  return { apply, isLoading: steps === null, view: effects !== undefined && html`<${Effects} effects=${effects} />` };
}
