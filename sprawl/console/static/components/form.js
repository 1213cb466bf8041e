// Form controls. Inputs are uncontrolled, so that polling never disturbs typing.
import { html, useEffect, useLayoutEffect, useRef } from "../lib/preact.js";
import { useRoute, withQuery } from "../lib/router.js";

const DEBOUNCE_MS = 200;
const drafts = new Map();

/** Return a submit listener that passes the form's values to `handler`. */
export const submit = (handler) => (event) => {
  event.preventDefault();
  handler(Object.fromEntries(new FormData(event.currentTarget)));
};

/** Return props that keep a form's values under `name` when it is closed, until the page is reloaded. */
export function useDraft(name) {
  const ref = useRef();
  useLayoutEffect(() => {
    const form = ref.current;
    for (const [field, value] of drafts.get(name) ?? []) {
      if (form.elements[field]) form.elements[field].value = value;
    }
    return () => drafts.set(name, [...new FormData(form)]);
  }, [name]);
  return { ref };
}

export function Field({ label, as = "input", ...props }) {
  return html`
    <label class="field">
      <span>${label}</span><${as} autocomplete="off" spellcheck=${false} ...${props} />
    </label>`;
}

/** Render a {value: label} object as options. */
export const options = (labels) =>
  Object.entries(labels).map(([value, label]) => html`<option value=${value}>${label}</option>`);

export function PartitionField({ topic, ...props }) {
  return html`<${Field} label="Partition" name="partition" type="number" min="0"
    max=${topic.partitions.length - 1} placeholder="All" ...${props} />`;
}

/** A search box that is bound to the `q` query parameter. */
export function Search({ label, value = "" }) {
  const input = useRef();
  const timer = useRef();
  const { sort, deleted } = useRoute().query;
  useEffect(() => () => clearTimeout(timer.current), []);
  useEffect(() => {
    if (!timer.current && input.current.value.trim() !== value) input.current.value = value;
  }, [value]);
  function search() {
    timer.current = null;
    location.replace(withQuery({ deleted, sort, q: input.current.value.trim() }));
  }
  function onInput() {
    clearTimeout(timer.current);
    timer.current = setTimeout(search, DEBOUNCE_MS);
  }
  return html`<input ref=${input} type="search" aria-label=${label} placeholder=${label}
    onInput=${onInput} />`;
}
