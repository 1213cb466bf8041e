// @ts-check
// Shows what a change would destroy or stop, in the words of the node's dry run.
import { request } from "../lib/api.js";
import { sentence } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/preact.js";
import { Notice } from "./feedback.js";

/**
 * @typedef {{text: string}} Effect
 * @typedef {{method: string, path: string, body?: object}} Change
 * @typedef {(values: Record<string, string>) => Change[]} Preview The requests that a form would send.
 */

const DEBOUNCE_MS = 200;
const EDIT_EVENTS = ["input", "change"];

/**
 * Return the effects of a change without applying it.
 * @param {Change} change
 * @returns {Promise<Effect[]>}
 */
export async function dryRun({ method, path, body }) {
  return (await request(method, path, { query: { dry_run: true }, body })).effects;
}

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
 * The effects of submitting a form, which follow its values. A failed preview does not block the form.
 * @param {{form: {current: HTMLFormElement}, preview: Preview}} props
 */
export function FormEffects({ form, preview }) {
  /** @type {[Effect[] | null | undefined, (effects: Effect[] | null | undefined) => void]} */
  const [effects, setEffects] = useState(null);
  useEffect(() => {
    const element = form.current;
    let timer = 0;
    let latest = 0;
    /** @param {number} attempt */
    async function load(attempt) {
      /** @type {Effect[] | undefined} */
      let found;
      try {
        const values = /** @type {Record<string, string>} */ (Object.fromEntries(new FormData(element)));
        if (element.matches(":valid")) found = (await Promise.all(preview(values).map(dryRun))).flat();
      } catch (error) {
        found = [{ text: `the effects are unknown: ${/** @type {Error} */ (error).message}` }];
      }
      if (attempt === latest) setEffects(found);
    }
    /** @param {Event} event */
    function onInput(event) {
      const { name, tagName } = /** @type {HTMLInputElement} */ (event.target);
      // A text field has reported its change before it loses the focus.
      if (name === "confirm" || (event.type === "change" && tagName !== "SELECT")) return;
      setEffects(null);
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
  return effects !== undefined && html`<${Effects} effects=${effects} />`;
}
