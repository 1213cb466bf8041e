// Modal dialogs. The native element traps the focus and closes on Escape.
import { Unconfirmed } from "../lib/changes.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { useAction } from "../lib/resource.js";
import { useFormPreview } from "./effects.js";
import { Failure } from "./feedback.js";
import { Field, submit } from "./form.js";

export function Dialog({ title, onClose, children }) {
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  return html`
    <dialog ref=${dialog} aria-label=${title} onClose=${onClose}><h2>${title}</h2>${children}</dialog>`;
}

export const closeDialog = (event) => event.target.closest("dialog").close();

/**
 * Return listeners for a form whose submission confirms a loss while `isArmed`. It then needs a
 * deliberate use of its button, which a repeated Enter or click is not.
 */
export function useConfirmation(form, isArmed) {
  useLayoutEffect(() => {
    if (isArmed && !document.activeElement.matches("input, select, textarea")) {
      form.current.querySelector(".actions").focus({ preventScroll: true });
    }
  }, [isArmed]);
  return {
    onKeyDown(event) {
      if (isArmed && event.key === "Enter" && event.target.matches("input, select")) event.preventDefault();
    },
  };
}

function ActionForm({ label, danger, confirmName, dismissLabel = "Cancel", action, changes, onDone, intent, children }) {
  const form = useRef();
  const [typed, setTyped] = useState("");
  const preview = useFormPreview(form, changes);
  const { run, busy, error } = useAction(async (values, key) => {
    await (changes ? onDone(...await preview.apply()) : action(values, key));
    form.current?.closest("dialog").close();
  }, [preview.isLoading], intent);
  const isBlocked = busy || preview.isLoading || (confirmName && typed.trim() !== confirmName);
  const confirmation = useConfirmation(form, error instanceof Unconfirmed ? error : Boolean(changes) && !confirmName);
  return html`
    <form ref=${form} class="stack" onSubmit=${submit(run)} ...${confirmation}>
      ${children}
      ${preview.view}
      ${confirmName && html`
        <${Field} label=${html`Type <code>${confirmName}</code> to confirm`} name="confirm"
          onInput=${(event) => setTyped(event.target.value)} />`}
      <${Failure} error=${error} />
      <div class="actions" tabindex="-1">
        <button type="button" onClick=${closeDialog}>${dismissLabel}</button>
        <button class="primary ${danger ? "danger" : ""}" disabled=${isBlocked}>${label}</button>
      </div>
    </form>`;
}

/**
 * A button that asks before it calls `action(values, idempotencyKey)`. `confirmName` must be typed first.
 * A destructive one has `changes(values)` instead, which lists its requests. The dialog shows their
 * effects, sends them, and passes their responses to `onDone`.
 */
export function DialogButton(props) {
  const [isOpen, setOpen] = useState(false);
  const intent = useRef();
  const kind = props.danger ? "danger" : props.primary ? "primary" : "";
  return html`
    <button class=${kind} onClick=${() => setOpen(true)}>${props.label}</button>
    ${isOpen && html`
      <${Dialog} title=${props.title ?? props.label} onClose=${() => setOpen(false)}>
        <${ActionForm} ...${props} intent=${intent} />
      <//>`}`;
}
