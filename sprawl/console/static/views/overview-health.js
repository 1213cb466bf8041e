import { Badge, Notice } from "../components/feedback.js";
import { get } from "../lib/api.js";
import { sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";

async function loadHealth(signal) {
  try {
    return await get("health", {}, signal);
  } catch (error) {
    // A node without a quorum sends its report with status 503.
    if (error.problem?.status === "critical") return error.problem;
    throw error;
  }
}

export const useHealth = () => useResource(loadHealth, [], POLL_MS);

const isCritical = (problem) => problem.severity === "critical";

export function HealthBadge({ health: { data, error }, cluster }) {
  if (error) return html`<${Badge}>Health unknown<//>`;
  if (!data || !cluster) return null;
  // Only a caller with the monitor right gets `problems`.
  const { status, problems } = data;
  if (status === "critical" || problems?.some(isCritical)) {
    return html`<${Badge} tone="bad">Critical<//>`;
  }
  if (problems?.length || cluster.members.some((member) => member.liveness !== "alive")) {
    return html`<${Badge} tone="warn">Degraded<//>`;
  }
  return html`<${Badge} tone="good">${problems ? "Healthy" : "All nodes up"}<//>`;
}

export function Problems({ health }) {
  return health.data?.problems?.map((problem) => html`
    <${Notice} tone=${isCritical(problem) ? "bad" : "warn"}>
      ${problem.node_id && html`<code>${problem.node_id}</code>`}
      <strong>${sentence(problem.detail)}</strong><span>${sentence(problem.action)}</span>
    <//>`);
}
