// A table of messages whose rows expand to show the details.
import { plural, time } from "../lib/format.js";
import { headersOf } from "../lib/headers.js";
import { splitReason } from "../lib/messages.js";
import { formatBytes } from "../lib/notation.js";
import { html, useState } from "../lib/preact.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { exactText, keyCell, wholeKey } from "./key.js";
import { Facts } from "./page.js";
import { Payload, Preview } from "./payload.js";
import { cells, headings } from "./table.js";

const POSITION = [
  ["Partition", (message) => message.partition, "number"],
  ["Offset", (message) => String(message.offset), "number mono"],
];

const explainLink = ({ id }) => html`<a class="button" href=${link("messages", id)}>Explain</a>`;

function headerValue(value) {
  if (value === null) return html`<span class="tag">null</span>`;
  return html`<code>${exactText(value.includes?.("\n") ? value : formatBytes(value))}</code>`;
}

export function MessageDetails({ message, children }) {
  const { reason, traceback } = splitReason(message);
  const headers = headersOf(message).map(([name, value]) =>
    [name, headerValue(traceback && name === "dead-letter-reason" ? reason : value)]);
  return html`
    <div class="message">
      <div class="stack">
        <${Payload} message=${message} />
        ${traceback && html`<div class="traceback"><h3>Traceback</h3><pre>${reason}${"\n"}${traceback}</pre></div>`}
      </div>
      <div>
        <${Facts} items=${[
          ["ID", html`<code>${message.id}</code>`],
          ["Timestamp", html`<code>${message.timestamp}</code>`],
          ["Key", html`<code>${wholeKey(message)}</code>`],
          ["Content type", message.content_type],
        ]} />
        ${headers.length > 0 && html`<h3>Headers</h3><${Facts} items=${headers} />`}
        ${message.omitted_headers > 0 && html`<p class="muted">Not shown: ${plural(message.omitted_headers, "further header")}</p>`}
        <div class="row">${children}</div>
      </div>
    </div>`;
}

function Row({ message, columns, actions, onOpen }) {
  const [isOpen, setOpen] = useState(false);
  function toggle() {
    if (!isOpen) onOpen?.();
    setOpen(!isOpen);
  }
  return html`
    <tr class="expandable" onPointerDown=${onOpen} onClick=${toggle}>
      <td><button class="disclosure" aria-expanded=${isOpen}>${time(message.timestamp)}</button></td>
      ${cells(columns, message)}
      <td class="mono key" data-label="Key">${keyCell(message)}</td>
      <td class="mono fill" data-label="Value"><${Preview} message=${message} /></td>
    </tr>
    ${isOpen && html`
      <tr class="expanded">
        <td colspan=${columns.length + 3}>
          <${MessageDetails} message=${message}>${actions(message)}<//>
        </td>
      </tr>`}`;
}

/** A table of a topic's messages. A lookup by id needs the read right, which is more than fetch. */
export function TopicMessages({ topic, messages, ...props }) {
  const actions = useRights().read(topic.name) ? explainLink : () => null;
  return html`<${MessageTable} messages=${messages} actions=${actions} ...${props} />`;
}

/** Show `messages`, or the children if there are none. `columns` are as in `Table`. */
export function MessageTable({ messages, columns = POSITION, actions, onOpen, children }) {
  if (!messages.length) return children;
  return html`
    <div class="scroll">
      <table class="messages">
        <thead>
          <tr>
            <th>Time</th>
            ${headings(columns)}
            <th>Key</th>
            <th>Value</th>
          </tr>
        </thead>
        <tbody>
          ${messages.map((message) => html`
            <${Row} key="${message.partition}/${message.offset}/${message.id}"
              ...${{ message, columns, actions, onOpen }} />`)}
        </tbody>
      </table>
    </div>`;
}
