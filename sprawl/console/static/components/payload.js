// Shows a message's value as JSON, text or a hex dump.
import { bytes } from "../lib/format.js";
import { highlight, syntaxError } from "../lib/json.js";
import { isEncrypted } from "../lib/messages.js";
import { decodeBase64 } from "../lib/notation.js";
import { html, useMemo, useState } from "../lib/preact.js";

const SHOWN_BYTES_MAX = 64 << 10;
const PREVIEW_CHARS = 240;

const hex = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

export function Preview({ message }) {
  if (message.tombstone) return html`<span class="tag">tombstone</span>`;
  if (isEncrypted(message)) return html`<span class="tag">encrypted</span>`;
  if (message.base64) {
    return html`<span class="tag">binary</span> ${hex(decodeBase64(message.base64.slice(0, 64)))}`;
  }
  return message.payload?.slice(0, PREVIEW_CHARS) || html`<span class="tag">empty</span>`;
}

function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = data.subarray(offset, offset + 16);
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${offset.toString(16).padStart(8, "0")}  ${hex(row).padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

function decode({ base64, payload }) {
  const data = base64 ? decodeBase64(base64) : new TextEncoder().encode(payload ?? "");
  const shown = data.subarray(0, SHOWN_BYTES_MAX);
  const text = new TextDecoder().decode(shown);
  const isJson = shown.length === data.length && !syntaxError(text);
  const formats = base64 ? ["Hex", "Text"] : [...(isJson ? ["JSON"] : []), "Text", "Hex"];
  return { data, shown, text, formats };
}

function renderAs(format, { shown, text }) {
  if (format === "Hex") return hexDump(shown);
  if (format === "Text") return text;
  return highlight(text).map(([kind, token]) =>
    kind ? html`<span class="json-${kind}">${token}</span>` : token);
}

function download(name, data) {
  const href = URL.createObjectURL(new Blob([data], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: `${name}.bin` }).click();
  URL.revokeObjectURL(href);
}

export function Payload({ message }) {
  const value = useMemo(() => decode(message), [message.base64, message.payload]);
  const [format, setFormat] = useState(value.formats[0]);
  const content = useMemo(
    () => html`<pre class=${format.toLowerCase()} tabindex="0">${renderAs(format, value)}</pre>`,
    [format, value],
  );
  return html`
    <div class="payload">
      <div class="row">
        <div class="segments" role="group" aria-label="Format">
          ${value.formats.map((name) => html`
            <button aria-pressed=${name === format} onClick=${() => setFormat(name)}>${name}</button>`)}
        </div>
        <span class="muted">
          ${value.data.length > SHOWN_BYTES_MAX && `First ${bytes(SHOWN_BYTES_MAX)} of `}
          ${bytes(value.data.length)}${isEncrypted(message) && ", end-to-end encrypted"}
          ${message.tombstone && ", tombstone"}
        </span>
        <div class="actions">
          <button onClick=${() => download(message.id, value.data)}>Download</button>
        </div>
      </div>
      ${content}
    </div>`;
}
