// @ts-check
// Shows the node's diagnosis of why a subscription or group makes no progress or loses messages.
import { get } from "../lib/api.js";
import { plural, sentence } from "../lib/format.js";
import { ClusterHealth } from "../lib/health.js";
import { html, useContext } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link } from "../lib/router.js";
import { Badge, Notice } from "./feedback.js";

/**
 * @import { Findings, Member, Resource } from "../lib/types.js"
 * @typedef {{code: string, severity: "warning" | "info", detail: string, action: string}} Diagnosis
 * @typedef {Diagnosis & {subscription?: string, group?: string}} Warning
 */

const WARNINGS_POLL_MS = 30_000;
const WARNINGS_SHOWN_MAX = 5;
const PAGES_MAX = 3;

/** @type {(diagnosis: Diagnosis) => string} */
const toneOf = ({ severity }) => (severity === "warning" ? "warn" : "");

/** @param {{diagnosis: Diagnosis}} props */
export const DiagnosisBadge = ({ diagnosis }) => html`
  <span title=${diagnosis.detail}>
    <${Badge} tone=${toneOf(diagnosis)}>${sentence(diagnosis.code.replaceAll("_", " "))}<//>
  </span>`;

/** @param {{diagnosis?: Diagnosis | null, related?: [href: string, label: string] | null}} props */
export function DiagnosisNotice({ diagnosis, related }) {
  if (!diagnosis) return null;
  const [advice, command] = diagnosis.action.split(/(sprawlctl .*)/s);
  return html`
    <${Notice} tone=${toneOf(diagnosis)}>
      <div class="problems">
        <strong>${diagnosis.detail}</strong>
        <span>${advice}${command && html`<code>${command}</code>`}</span>
        ${related && html`<a href=${related[0]}>${related[1]}</a>`}
      </div>
    <//>`;
}

/**
 * @param {string} path
 * @param {AbortSignal} signal
 * @returns {Promise<Findings<Warning>>}
 */
async function loadWarnings(path, signal) {
  /** @type {Warning[]} */
  const warnings = [];
  let [token, isComplete] = ["", true];
  for (let index = 0; index < PAGES_MAX && warnings.length <= WARNINGS_SHOWN_MAX; index++) {
    const page = await get(path, { page_token: token }, signal);
    warnings.push(...page.diagnoses);
    token = page.next_page_token;
    isComplete &&= page.complete ?? true;
    if (!token) break;
  }
  return { items: warnings, isComplete: isComplete && !token };
}

/** @type {(path: string) => Resource<Findings<Warning>>} */
export const useWarnings = (path) =>
  useResource((/** @type {AbortSignal} */ signal) => loadWarnings(path, signal), [path], WARNINGS_POLL_MS);

/**
 * List the first warnings. While a node is down, the cluster banner has the cause.
 * @param {{warnings?: Warning[]}} props
 */
export function ConsumerWarnings({ warnings = [] }) {
  /** @type {Member[]} */
  const members = useContext(ClusterHealth).data?.members ?? [];
  if (!warnings.length || members.some(({ liveness }) => liveness !== "alive")) return null;
  const hiddenCount = warnings.length - WARNINGS_SHOWN_MAX;
  return html`
    <${Notice} tone="warn">
      <ul class="problems">
        ${warnings.slice(0, WARNINGS_SHOWN_MAX).map(({ subscription, group, detail }) => html`
          <li>${group && "Group "}<a href=${group ? link("groups", group) : link("subscriptions", subscription)}>${group ?? subscription}</a>: ${detail}</li>`)}
        ${hiddenCount > 0 && html`
          <li>At least ${plural(hiddenCount, "more warning")}; run <code>sprawlctl doctor</code>.</li>`}
      </ul>
    <//>`;
}
