import { Badge } from "../components/feedback.js";
import { ClusterHealth, isCritical } from "../lib/health.js";
import { html, useContext } from "../lib/preact.js";
import { useRights } from "../lib/rights.js";

export function HealthBadge({ warnings }) {
  const { data, error } = useContext(ClusterHealth);
  const { seesAll } = useRights();
  if (error) return html`<${Badge}>Health unknown<//>`;
  if (!data) return null;
  const { problems, members, isDetailed } = data;
  if (isCritical(problems)) return html`<${Badge} tone="bad">Critical<//>`;
  if (problems.length || members.some((member) => member.liveness !== "alive")) {
    return html`<${Badge} tone="warn">Degraded<//>`;
  }
  if (warnings.some((one) => one.data?.items.length)) return html`<${Badge} tone="warn">Needs attention<//>`;
  const isChecked = isDetailed && seesAll && warnings.every((one) => one.data?.isComplete && !one.error);
  return html`<${Badge} tone="good">${isChecked ? "Healthy" : "All nodes up"}<//>`;
}
