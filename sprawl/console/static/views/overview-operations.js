// @ts-check
// The state of schedules, quotas and backups on the overview.
import { Badge, Notice } from "../components/feedback.js";
import { Card, Facts } from "../components/page.js";
import { list } from "../lib/api.js";
import { NONE, ago, count, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { quotaFacts } from "./users.js";

/**
 * @import { ScheduleSummary } from "../lib/schedules.js"
 * @import { Findings, Page, Resource } from "../lib/types.js"
 * @import { User } from "./user-settings.js"
 * @typedef {{node_id: string, last_backup?: string | null}} NodeSummary
 */

const REFRESH_MS = 30_000;
const ENTRIES_MAX = 1000;
const ROWS_MAX = 3;
const QUOTA_WARNING_PERCENT = 80;
const FIRST_PAGE = { limit: ENTRIES_MAX, page: undefined };

/** @type {() => Resource<Page<ScheduleSummary>>} */
export const useSchedules = () =>
  useResource((/** @type {AbortSignal} */ signal) => list("schedules", FIRST_PAGE, signal), [], REFRESH_MS);

/** @param {{failing?: ScheduleSummary[]}} props */
export function ScheduleWarnings({ failing = [] }) {
  if (!failing.length) return null;
  return html`
    <${Notice} tone="warn">
      <ul class="problems">
        ${failing.slice(0, ROWS_MAX).map(({ name, error }) => html`
          <li>Schedule <a href=${link("schedules", name)}>${name}</a> cannot publish: ${error}</li>`)}
        ${failing.length > ROWS_MAX && html`
          <li><a href=${link("schedules")}>${plural(failing.length - ROWS_MAX, "more schedule")}</a> cannot publish.</li>`}
      </ul>
    <//>`;
}

/**
 * @param {Resource<Page<ScheduleSummary>>} resource
 * @param {string} visibleOnly
 */
function describeSchedules({ data }, visibleOnly) {
  if (!data) return NONE;
  if (!data.items.length) return `None${visibleOnly}`;
  const failing = data.items.filter((one) => one.error).length;
  const paused = data.items.filter((one) => one.paused).length;
  const otherwise = paused ? `${count(paused)} paused` : "Active";
  return html`
    <a href=${link("schedules")}>${data.next && "First "}${plural(data.items.length, "schedule")}</a>${" "}
    <${Badge} tone=${failing ? "bad" : paused ? "warn" : "good"}>${failing ? `${count(failing)} failing` : otherwise}<//>`;
}

/**
 * Return each partition or storage quota with its usage, the fullest first.
 * @param {User[]} users
 */
function quotasOf(users) {
  return users.flatMap(({ name, quotas, usage }) => (usage ? [
    { name, kind: "partitions", percent: (100 * usage.partitions) / quotas.partitions },
    { name, kind: "storage", percent: (100 * Number(usage.stored_bytes)) / Number(quotas.stored_bytes) },
  ] : [])).filter(({ percent }) => Number.isFinite(percent)).toSorted((a, b) => b.percent - a.percent);
}

/**
 * Return the kinds of quota that the caller has used up.
 * @returns {{data: Findings<string>}}
 */
export function useExhaustedQuotas() {
  const items = quotasOf([useRights().caller]).filter(({ percent }) => percent >= 100).map(({ kind }) => kind);
  return { data: { items, isComplete: true } };
}

/** @param {{exhausted: string[]}} props */
export const QuotaWarnings = ({ exhausted }) => exhausted.map((kind) => html`
  <${Notice} tone="warn">You have used up your quota of ${kind}. Requests that need more are rejected until you free some, or an admin raises it.<//>`);

function Quotas() {
  /** @type {Resource<Page<User>>} */
  const { data } = useResource((/** @type {AbortSignal} */ signal) => list("users", FIRST_PAGE, signal), [], REFRESH_MS);
  if (!data) return NONE;
  const fullest = quotasOf(data.items).slice(0, ROWS_MAX);
  return html`
    <ul class="problems">
      ${fullest.map(({ name, kind, percent }) => html`
        <li>
          <a href=${link("users", name)}>${name}</a>${" "}
          <${Badge} tone=${percent >= QUOTA_WARNING_PERCENT ? "warn" : "good"}>${count(percent)}% of ${kind}<//>
        </li>`)}
      ${!fullest.length && html`<li>No partition or storage quotas</li>`}
      ${data.next && html`<li class="muted">Among the first ${plural(ENTRIES_MAX, "user")}</li>`}
    </ul>`;
}

/** @param {NodeSummary} [node] */
function describeBackup(node) {
  if (node?.last_backup === undefined) return NONE;
  if (node.last_backup) return html`<span title=${node.last_backup}>${ago(node.last_backup)}, through ${node.node_id}</span>`;
  return html`None through ${node.node_id}. Run <code>sprawlctl backup create</code>`;
}

/** @param {{node?: NodeSummary, schedules: Resource<Page<ScheduleSummary>>}} props */
export function Operations({ node, schedules }) {
  const { caller, visibleOnly } = useRights();
  const own = /** @type {[string, string][]} */ (quotaFacts(caller)).map((fact) => fact.join(": ")).join(" · ");
  const quotas = caller.admin ? ["Quotas", html`<${Quotas} />`] : ["Your quotas", own];
  return html`
    <${Card} title="Schedules, quotas and backups">
      <${Facts} items=${[
        ["Schedules", describeSchedules(schedules, visibleOnly)],
        caller.authentication ? quotas : ["Quotas", "None, because authentication is off"],
        ["Last backup", describeBackup(node)],
      ]} />
    <//>`;
}
