// @ts-check
// The versions and feature levels of the nodes, and the notice about an unfinished upgrade.
import { Notice } from "../components/feedback.js";
import { NONE } from "../lib/format.js";
import { html } from "../lib/preact.js";

/** @typedef {{version: string | null, feature_level: number}} Software */

export const VERSION_COLUMNS = [
  ["Version", (/** @type {Software} */ member) => member.version ?? NONE],
  ["Level", (/** @type {Software} */ member) => member.feature_level, "number"],
];

/** @param {{cluster?: {upgrade?: string, feature_level?: number}}} props */
export function UpgradeNotice({ cluster }) {
  if (cluster?.upgrade === "in_progress") {
    return html`
      <${Notice}>
        <strong>An upgrade is in progress.</strong>
        <span>You can finalize it once every node is up and runs the new version.</span>
      <//>`;
  }
  if (cluster?.upgrade !== "pending") return null;
  return html`
    <${Notice} tone="warn">
      <strong>The upgrade is not finalized.</strong>
      <span>
        The cluster still uses feature level ${cluster.feature_level}. To enable the new features,
        run <code>sprawlctl cluster upgrade</code>. After that, you cannot roll back.
      </span>
    <//>`;
}
