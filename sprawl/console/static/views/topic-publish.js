import { Failure, Notice } from "../components/feedback.js";
import { Field, PartitionField, options, submit, useDraft } from "../components/form.js";
import { Card } from "../components/page.js";
import { ApiError, request, topicPath } from "../lib/api.js";
import { syntaxError } from "../lib/json.js";
import { parseHeaders, parseText } from "../lib/notation.js";
import { html } from "../lib/preact.js";
import { useAction } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { parseDuration } from "../lib/units.js";

const FORMATS = { json: "JSON", payload: "Text", base64: "Base64" };
const ON_DUPLICATE = { keep: "Keep the waiting job", replace: "Replace the waiting job" };

function encodeValue({ format, value }) {
  if (format === "payload") return JSON.stringify(value);
  if (format === "base64") return JSON.stringify(value.replace(/\s/g, ""));
  const error = syntaxError(value.trim());
  if (error) throw new Error(`The value is not valid JSON: ${error}`);
  // Send the text as typed. Parsing and encoding it would round large numbers.
  return value.trim();
}

/** Publish a batch of one, because HTTP headers cannot carry every key and message header. */
async function publish(name, values, key) {
  const metadata = JSON.stringify({
    headers: parseHeaders(values.headers),
    key: parseText(values.key) || undefined,
    ttl_s: parseDuration(values.ttl.trim() || "0") || undefined,
    delay_s: parseDuration(values.delay.trim() || "0") || undefined,
    idempotency_key: values.id || (values.on_duplicate === "replace" ? undefined : key),
    on_duplicate: values.on_duplicate === "replace" ? "replace" : undefined,
    max_delay_s: parseDuration(values.max_delay.trim() || "0") || undefined,
  });
  const { results: [result] } = await request("POST", `${topicPath(name)}/messages`, {
    query: { partition: values.partition },
    headers: { "Content-Type": "application/vnd.sprawl.messages+json" },
    body: `{"messages":[{"${values.format}":${encodeValue(values)},${metadata.slice(1)}]}`,
  });
  if (result.code) throw new ApiError(result.status, result);
  return result;
}

export function Publish({ title, topic, reload }) {
  const { read } = useRights();
  const { run, busy, result, error } = useAction((values, key) => publish(topic.name, values, key).finally(reload));
  const draft = useDraft(`publish/${topic.name}`);
  function onKeyDown(event) {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.requestSubmit();
  }
  return html`
    <${Card} title=${title}>
      <form class="stack padded" onSubmit=${submit(run)} onKeyDown=${onKeyDown} ...${draft}>
        <div class="row">
          <${Field} as="select" label="Format" name="format">${options(FORMATS)}<//>
          <${Field} label="Key" name="key" placeholder="None" />
          ${topic.partitions.length > 1 && html`<${PartitionField} topic=${topic} placeholder="Auto" />`}
          <${Field} label="Delay" name="delay" size="12" placeholder="Such as 15m" />
          <${Field} label="TTL" name="ttl" size="12" placeholder="Such as 7d" />
        </div>
        <div class="row">
          <${Field} label="Job ID" name="id" placeholder="None" />
          <${Field} as="select" label="If the ID is in use" name="on_duplicate">${options(ON_DUPLICATE)}<//>
          <${Field} label="Maximum wait" name="max_delay" size="12" placeholder="Such as 1h" />
        </div>
        <${Field} as="textarea" label="Value" name="value" rows="10" placeholder='{"total": 12}' />
        <${Field} as="textarea" label="Headers, one per line" name="headers" rows="2" placeholder="region: eu" />
        <div class="row">
          <button class="primary" disabled=${busy}>Publish message</button>
          <span class="muted wide-only"><kbd>Ctrl</kbd><kbd>Enter</kbd></span>
        </div>
        <${Failure} error=${error} />
        ${result && html`
          <${Notice} tone="good">
            <strong>${result.duplicate ? "Already published" : "Published"} to partition ${result.partition} at offset ${String(result.offset)}</strong>
            ${read(topic.name) && html`<a href=${link("messages", result.id)}>View message</a>`}
          <//>`}
      </form>
    <//>`;
}
