// @ts-check
// A dialog that edits settings, and a list that shows them. Both are built from `Setting` tables.
import { Unconfirmed, applyChange, dryRun } from "../lib/changes.js";
import { NONE, sentence } from "../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { formatSetting, readChanges } from "../lib/settings.js";
import { Dialog, closeDialog, useConfirmation } from "./dialog.js";
import { Failure, Notice } from "./feedback.js";
import { exactText } from "./key.js";
import { Facts } from "./page.js";

/**
 * @import { Change, Preview } from "../lib/changes.js"
 * @import { Changes, JsonObject, Setting, Texts } from "../lib/settings.js"
 * @import { RequestError } from "../lib/types.js"
 *
 * @typedef {(change: Change) => Promise<any>} Send Applies a change once the user has confirmed its effects.
 *
 * @typedef {object} FormProps
 * @property {Setting[]} settings
 * @property {JsonObject} [config] The current values. Without it, the form creates an object.
 * @property {(changes: Changes, send: Send) => Promise<unknown>} save
 * @property {boolean} [savesUnchanged] Whether to call `save` even if no field was edited.
 */

/** @type {(setting: Setting) => string} */
const fieldName = ({ path }) => path.slice(1).replaceAll("/", "_");

/** @type {(settings: Setting[], config: JsonObject) => Texts} */
const textsOf = (settings, config) =>
  Object.fromEntries(settings.map((one) => [one.path, formatSetting(one, config)]));

/**
 * Return the message for the field that the node rejected, or null if the error names no field.
 * @param {Setting[]} settings The fields that are shown.
 * @param {RequestError} error
 * @returns {Texts | null}
 */
function fieldErrors(settings, error) {
  const location = error.problem?.location;
  const setting = location && settings.find(({ path }) => `${location}/`.startsWith(`${path}/`));
  if (!setting) return null;
  if (!error.message.startsWith(`${location} `)) return { [setting.path]: sentence(error.message) };
  const unit = setting.codec?.apiUnit ? ` (in ${setting.codec.apiUnit})` : "";
  return { [setting.path]: setting.label + error.message.slice(location.length) + unit };
}

/** @param {{setting: Setting, text: string, error?: string, onInput: (text: string) => void}} props */
function SettingField({ setting, text, error, onInput }) {
  const { label, choices, codec, hint, zero, placeholder, isRequired, isWide } = setting;
  const id = `setting-${fieldName(setting)}`;
  const props = {
    id,
    name: fieldName(setting),
    value: text,
    required: isRequired,
    "aria-invalid": Boolean(error),
    "aria-describedby": error || hint ? `${id}-note` : undefined,
    onInput: (/** @type {Event & {target: HTMLInputElement}} */ event) => onInput(event.target.value),
  };
  // A value that the list lacks, such as a start time, stays available.
  const [firstText] = useState(text);
  const labels = choices && Object.entries(firstText in choices ? choices : { [firstText]: firstText, ...choices });
  const control = labels
    ? html`
      <select ...${props} onChange=${props.onInput}>
        ${labels.map(([value, name]) => html`<option value=${value}>${name}</option>`)}
      </select>`
    : html`<${codec?.rows ? "textarea" : "input"} ...${props} rows=${codec?.rows} placeholder=${zero ?? placeholder}
        autocomplete="off" autocapitalize="off" spellcheck=${false} />`;
  return html`
    <div class="field ${isWide || codec?.rows ? "wide" : ""}">
      <label for=${id}>${label}</label>
      ${control}
      ${error
        ? html`<small key="error" id="${id}-note" class="error" role="alert">${error}</small>`
        : hint && html`<small key="hint" id="${id}-note">${hint}</small>`}
    </div>`;
}

/** @param {FormProps & {submitLabel: string}} props */
function SettingsForm({ settings, config = {}, save, savesUnchanged, submitLabel }) {
  /** @type {{current: HTMLFormElement | undefined}} */
  const form = useRef();
  // Polling replaces `config`, so compare with the values that the form opened with.
  const [initial] = useState(() => textsOf(settings, config));
  const [texts, setTexts] = useState(initial);
  const [errors, setErrors] = useState({});
  const [request, setRequest] = useState({});
  // A confirmation applies only to the values that were checked.
  const isWarned = request.checked === texts;
  const confirmation = useConfirmation(form, isWarned && request);
  const shown = settings.filter((one) => one.appliesTo?.(texts) ?? true);

  useLayoutEffect(() => {
    const invalid = form.current?.querySelector("[aria-invalid=true]");
    invalid?.closest("details")?.setAttribute("open", "");
    if (invalid instanceof HTMLElement) invalid.focus();
    else if (request.error || isWarned) form.current?.querySelector(".notice")?.scrollIntoView({ block: "center" });
  }, [request]);

  /** @type {Send} */
  async function send(change) {
    /** @type {Preview} */
    const preview = isWarned ? request.preview : await dryRun(change);
    if (!isWarned && preview.effects.length) throw new Unconfirmed("", preview);
    return applyChange(change, preview);
  }

  /** @param {Event} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (request.isBusy) return;
    const { changes, errors: invalid } = readChanges(settings, initial, texts);
    const isValid = Object.keys(invalid).length === 0;
    setErrors(invalid);
    setRequest({ isBusy: isValid });
    if (!isValid) return;
    try {
      if (changes.size || savesUnchanged) await save(changes, send);
      form.current?.closest("dialog")?.close();
    } catch (error) {
      if (error instanceof Unconfirmed) {
        setRequest({ preview: error.preview, checked: texts, error: error.message ? error : null });
        return;
      }
      const rejected = fieldErrors(shown, /** @type {RequestError} */ (error));
      setErrors(rejected ?? {});
      setRequest({ error: rejected ? null : error });
    }
  }

  /** @param {Setting} setting */
  function field(setting) {
    const { path } = setting;
    /** @param {string} text */
    function onInput(text) {
      setTexts((/** @type {Texts} */ old) => ({ ...old, [path]: text }));
      setErrors((/** @type {Texts} */ old) => ({ ...old, [path]: "" }));
    }
    return html`<${SettingField} key=${path} text=${texts[path]} error=${errors[path]} ...${{ setting, onInput }} />`;
  }

  const advanced = shown.filter((one) => one.isAdvanced);
  return html`
    <form ref=${form} class="stack settings" novalidate onSubmit=${onSubmit} ...${confirmation}>
      <div class="fields">${shown.filter((one) => !one.isAdvanced).map(field)}</div>
      ${advanced.length > 0 && html`
        <details><summary>More settings</summary><div class="fields">${advanced.map(field)}</div></details>`}
      ${isWarned && request.preview.effects.map((/** @type {{text: string}} */ { text }) => html`<${Notice} tone="warn">${sentence(text)}<//>`)}
      <${Failure} error=${request.error} />
      <div class="actions" tabindex="-1">
        <button type="button" onClick=${closeDialog}>Cancel</button>
        <button class="primary ${isWarned ? "danger" : ""}" aria-disabled=${Boolean(request.isBusy)}>
          ${isWarned ? `${submitLabel} anyway` : submitLabel}
        </button>
      </div>
    </form>`;
}

/**
 * A button that opens a form, and calls `save` with the fields that the user has changed.
 * @param {FormProps & {label: string, title?: string}} props
 */
export function SettingsButton({ label, title = label, ...form }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <button class=${form.config ? "" : "primary"} onClick=${() => setOpen(true)}>${label}</button>
    ${isOpen && html`
      <${Dialog} title=${title} onClose=${() => setOpen(false)}>
        <${SettingsForm} ...${form} submitLabel=${form.config ? "Save" : label} />
      <//>`}`;
}

/**
 * Show the values of settings, followed by `extra` [label, value] pairs.
 * @param {{settings: Setting[], config: JsonObject, extra?: [string, unknown][]}} props
 */
export function SettingsList({ settings, config, extra = [] }) {
  const texts = textsOf(settings, config);
  const items = settings.filter((one) => one.appliesTo?.(texts) ?? true).map(({ path, label, codec, choices, zero }) => {
    const text = texts[path] ?? "";
    if (text && codec?.keepsSpaces && !codec.rows) return [label, exactText(text)];
    return [label, html`<span class="lines">${choices?.[text] ?? (text || zero || NONE)}</span>`];
  });
  return html`<${Facts} items=${[...items, ...extra]} />`;
}
