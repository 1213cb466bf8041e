// Form fields for a position in a topic, which the API calls `from`.
import { time } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { Field, options } from "./form.js";

const STARTS = {
  earliest: "Oldest",
  "-5m": "5 minutes ago",
  "-1h": "1 hour ago",
  "-1d": "1 day ago",
  time: "Time",
  offset: "Offset",
};

/** Return the digits of a typed offset, which may have separators as in "1,235". */
export const offsetOf = (text) => text.replace(/\D/g, "");

/** Convert the values of `Position` to a `from` parameter. */
export function positionOf(values) {
  if (values.start === "time") return `time:${new Date(values.time).toISOString()}`;
  return values.start === "offset" ? `offset:${offsetOf(values.offset)}` : values.start;
}

/** `choices` adds positions. The children are shown only for an offset. */
export function Position({ label, from, choices, children }) {
  const [, kind = from, value] = from.match(/^(time|offset):(.*)/) ?? [];
  const [start, setStart] = useState(kind);
  const [localTime] = useState(() => time(kind === "time" ? value : Date.now()).slice(0, 19));
  return html`
    <${Field} as="select" label=${label} name="start" value=${start}
      onChange=${(event) => setStart(event.target.value)}>
      ${options({ ...choices, ...STARTS })}
    <//>
    ${start === "time" && html`
      <${Field} label="Local time" name="time" type="datetime-local" step="1" required
        defaultValue=${localTime.replace(" ", "T")} />`}
    ${start === "offset" && html`
      ${children}
      <${Field} label="Offset" name="offset" inputmode="numeric" pattern=" *([0-9]+|[0-9]{1,3}([,_ ][0-9]{3})+) *" required
        defaultValue=${kind === "offset" ? value : ""} />`}`;
}
