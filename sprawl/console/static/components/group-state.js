import { sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge } from "./feedback.js";

const TONES = { stable: "good", rebalancing: "warn" };

export function GroupState({ group: { state } }) {
  return html`<${Badge} tone=${TONES[state]}>${sentence(state)}<//>`;
}
