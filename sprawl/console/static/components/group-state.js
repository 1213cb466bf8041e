import { sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { DiagnosisBadge } from "./diagnosis.js";
import { Badge } from "./feedback.js";

const TONES = { stable: "good", rebalancing: "warn" };

export function GroupState({ group: { state, diagnosis } }) {
  if (diagnosis?.severity === "warning") return html`<${DiagnosisBadge} diagnosis=${diagnosis} />`;
  return html`<${Badge} tone=${TONES[state]}>${sentence(state)}<//>`;
}
