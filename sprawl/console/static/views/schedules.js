// @ts-check
// The list of schedules, and the page of one schedule.
import { DialogButton } from "../components/dialog.js";
import { EmptyList } from "../components/empty-list.js";
import { Badge, Failure, Loaded, Notice } from "../components/feedback.js";
import { Search } from "../components/form.js";
import { Card, Header, Stats } from "../components/page.js";
import { SettingsList } from "../components/settings-form.js";
import { SortedTable } from "../components/sorted-table.js";
import { list, post, request } from "../lib/api.js";
import { NONE, ago, count, duration, time } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { POLL_MS, useAction, useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";
import { describeRecurrence, loadSchedule, loadVisibleSchedule, schedulePath } from "../lib/schedules.js";
import { loadSortedPage } from "../lib/sorting.js";
import { CreateSchedule, EditSchedule, SCHEDULE_SETTINGS } from "./schedule-settings.js";

/**
 * @import { Schedule, ScheduleSummary } from "../lib/schedules.js"
 * @import { Column } from "../lib/sorting.js"
 * @import { Query, Resource } from "../lib/types.js"
 */

const MESSAGE_PATHS = ["/format", "/key", "/value", "/headers"];

/** @type {(schedule: ScheduleSummary) => string} */
function timeUntilNext({ next_at }) {
  if (!next_at) return NONE;
  const seconds = (Date.parse(next_at) - Date.now()) / 1000;
  return seconds < 1 ? "now" : `in ${duration(seconds)}`;
}

/** @type {(schedule: ScheduleSummary) => unknown} */
function stateBadge({ error, paused }) {
  if (paused) return html`<${Badge} tone="warn">Paused<//>`;
  return html`<${Badge} tone=${error ? "bad" : "good"}>${error ? "Failing" : "Active"}<//>`;
}

/** @type {Column<ScheduleSummary>[]} */
const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("schedules", name)} title=${name}>${name}</a>`, "name", "name"],
  ["Next", timeUntilNext, "", "next_at"],
  ["State", stateBadge, "", "error"],
  ["Topic", ({ topic }) => html`<a href=${link("topics", topic)}>${topic}</a>`, "clip", "topic"],
  ["Owner", ({ owner }) => owner ?? NONE, "clip", "owner"],
  ["Repeats", describeRecurrence, "clip"],
  ["Published", (one) => count(one.published), "number", "published"],
  ["Last message", (one) => ago(one.last_at), "number muted", "last_at"],
];

/** @param {{query: Query}} props */
export function Schedules({ query }) {
  const { caller, publishes } = useRights();
  const load = (/** @type {AbortSignal} */ signal) =>
    loadSortedPage(({ limit, page }) => list("schedules", { prefix: query.q, limit, page }, signal), query, 50);
  const resource = useResource(load, [query], 4000);
  const columns = COLUMNS.filter(([title]) => title !== "Owner" || caller.authentication);
  return html`
    <${Header} title="Schedules">
      <${Search} label="Filter by prefix" value=${query.q} />
      ${publishes && html`<${CreateSchedule} />`}
    <//>
    <${Card}>
      <${SortedTable} columns=${columns} resource=${resource} query=${query}>
        <${EmptyList} noun="schedules" isFiltered=${Boolean(query.q)}>
          ${query.q ? `No name starts with “${query.q}”.` : "A schedule publishes a message at recurring times."}
        <//>
      <//>
    <//>`;
}

/** @param {Schedule} schedule */
function details(schedule) {
  const owner = schedule.owner ? [["Owner", schedule.owner]] : [];
  const settings = SCHEDULE_SETTINGS.filter(({ path }) => schedule.format || !MESSAGE_PATHS.includes(path));
  const message = schedule.format ? [] : [["Message", "Needs the right to read the topic"]];
  return html`
    ${schedule.error && html`<${Notice} tone="bad">The next message cannot be published: ${schedule.error}<//>`}
    <${Stats} items=${[
      ["Next message", timeUntilNext(schedule)],
      ["Last message", ago(schedule.last_at)],
      ["Published", count(schedule.published), schedule.skipped > 0 && `${count(schedule.skipped)} skipped`],
    ]} />
    <${Card} title="Settings" actions=${html`<a class="button" href=${link("topics", schedule.topic)}>Open topic</a>`}>
      <${SettingsList} settings=${settings} config=${schedule}
        extra=${[["Next message, local time", schedule.next_at && time(schedule.next_at).slice(0, 19)], ...owner, ...message]} />
    <//>`;
}

/** @param {{name: string}} props */
export function SchedulePage({ name }) {
  const { admin, caller, monitor, publish, publishes, read } = useRights();
  const mayRead = (/** @type {ScheduleSummary} */ { topic, owner }) => read(topic) || (owner === caller.name && publishes);
  const load = (/** @type {AbortSignal} */ signal) =>
    (monitor && !admin ? loadVisibleSchedule(name, signal, mayRead) : loadSchedule(name, signal));
  /** @type {Resource<Schedule>} */
  const resource = useResource(load, [name], POLL_MS);
  const { data: schedule, reload } = resource;
  const toggle = useAction(() => post(`${schedulePath(name)}:${schedule?.paused ? "resume" : "pause"}`).then(reload), [schedule?.paused]);
  const [runId, setRunId] = useState("");
  /** @type {(values: object, key: string) => Promise<void>} */
  const run = async (_, key) =>
    setRunId((await request("POST", `${schedulePath(name)}:run`, { headers: { "Idempotency-Key": key } })).id);
  return html`
    <${Header} section="schedules" title=${name} badge=${schedule && stateBadge(schedule)}>
      ${schedule && (admin || (schedule.owner === caller.name && publish(schedule.topic))) && html`
        <${EditSchedule} schedule=${schedule} reload=${reload} />
        <button onClick=${toggle.run}>${schedule.paused ? "Resume" : "Pause"}</button>
        <${DialogButton} label="Run now" title="Run schedule" action=${run}>
          <p>This publishes the schedule's message to ${schedule.topic} once. The next occurrence does not change.</p>
        <//>
        <${DialogButton} danger label="Delete" title="Delete schedule" confirmName=${name} onDone=${() => navigate(link("schedules"))}
          changes=${() => [{ method: "DELETE", path: schedulePath(name) }]}>
          <p>This stops the schedule. The topic keeps the messages that it has published.</p>
        <//>`}
    <//>
    <${Failure} error=${toggle.error} />
    ${runId && html`<${Notice}>Published job <code>${runId}</code>.<//>`}
    <${Loaded} resource=${resource}>${details}<//>`;
}
