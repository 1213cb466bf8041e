// Keyboard shortcuts and the dialog that lists them.
import { html, useEvent, useRef, useState } from "../lib/preact.js";
import { link, navigate } from "../lib/router.js";
import { Dialog, closeDialog } from "./dialog.js";
import { Facts } from "./page.js";

const SECTIONS = { o: "", t: "topics", s: "subscriptions", c: "groups", f: "failures", b: "batches", h: "schedules", m: "messages" };
const HELP = [
  ["g o", "Go to the overview"],
  ["g t", "Go to topics"],
  ["g s", "Go to subscriptions"],
  ["g c", "Go to consumer groups"],
  ["g f", "Go to task failures"],
  ["g b", "Go to job batches"],
  ["g h", "Go to schedules"],
  ["g m", "Find a message"],
  ["/", "Search"],
  ["j k", "Focus the next or previous row"],
  ["Enter", "Open the row"],
  ["Esc", "Leave a field or close a dialog"],
  ["?", "Show this list"],
];

function moveFocus(step) {
  const rows = [...document.querySelectorAll("tbody td:first-child > :is(a, button)")];
  rows[Math.max(0, rows.indexOf(document.activeElement) + step)]?.focus();
}

export function Shortcuts({ children }) {
  const [isOpen, setOpen] = useState(false);
  const previous = useRef();
  useEvent("keydown", (event) => {
    const { key, target } = event;
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
    const isGoTo = previous.current === "g" && key in SECTIONS;
    previous.current = null;
    if (target.matches("input, textarea, select")) {
      if (key !== "Escape") return;
      target.blur();
    } else if (isGoTo) navigate(link(SECTIONS[key]));
    else if (key === "g") previous.current = key;
    else if (key === "/") document.querySelector("input[type=search]")?.focus();
    else if (key === "j" || key === "k") moveFocus(key === "j" ? 1 : -1);
    else if (key === "?") setOpen(true);
    else return;
    event.preventDefault();
  });
  const keycaps = (keys) => keys.split(" ").map((key) => html`<kbd>${key}</kbd>`);
  return html`
    <button class="nav wide-only" onClick=${() => setOpen(true)}>${children}</button>
    ${isOpen && html`
      <${Dialog} title="Keyboard shortcuts" onClose=${() => setOpen(false)}>
        <${Facts} items=${HELP.map(([keys, effect]) => [keycaps(keys), effect])} />
        <div class="actions"><button onClick=${closeDialog}>Close</button></div>
      <//>`}`;
}
