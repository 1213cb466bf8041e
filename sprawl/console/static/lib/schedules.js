// @ts-check
// Reads and writes schedules. A JSON value is handled as text, so that an edit never rounds its numbers.
import { list, request } from "./api.js";
import { parse, stringify, syntaxError } from "./json.js";
import { sourceOfField } from "./json-source.js";
import { FieldError } from "./settings.js";
import { formatDuration } from "./units.js";

/**
 * @import { RequestError } from "./types.js"
 *
 * @typedef {object} ScheduleSummary
 * @property {string} name
 * @property {string} topic
 * @property {string | null} owner
 * @property {string} [cron]
 * @property {string} [timezone]
 * @property {number} [every_s]
 * @property {string} missed
 * @property {boolean} paused
 * @property {string | null} next_at
 * @property {string | null} last_at
 * @property {number} published
 * @property {number} skipped
 * @property {string | null} error
 *
 * @typedef {object} ScheduleFields The fields that the form has besides those of the API.
 * @property {"cron" | "interval"} repeat
 * @property {"json" | "payload" | "base64"} [format] The API field that carries `value`, unless that is hidden.
 * @property {string} [value]
 * @property {string} [key]
 * @property {Record<string, string>} [headers]
 *
 * @typedef {ScheduleSummary & ScheduleFields} Schedule
 */

/** @type {(name: string) => string} */
export const schedulePath = (name) => `v1/schedules/${encodeURIComponent(name)}`;

/** @type {(schedule: ScheduleSummary) => string} */
export const describeRecurrence = ({ every_s, cron, timezone }) =>
  every_s ? `Every ${formatDuration(every_s)}` : `${cron} (${timezone})`;

/** @type {(schedule: ScheduleSummary) => Schedule["repeat"]} */
const repeatOf = ({ every_s }) => (every_s ? "interval" : "cron");

/**
 * @param {string} name
 * @param {AbortSignal} [signal]
 * @returns {Promise<Schedule>}
 */
export async function loadSchedule(name, signal) {
  const decode = (/** @type {string} */ text) => ({ ...parse(text), json: sourceOfField(text, "json") });
  const schedule = await request("GET", schedulePath(name), { signal, decode });
  const format = ["json", "base64"].find((field) => schedule[field] !== undefined) ?? "payload";
  return { ...schedule, format, value: schedule[format], repeat: repeatOf(schedule) };
}

/**
 * Like `loadSchedule`, but without the message if the caller may only list the schedule.
 * @param {string} name
 * @param {AbortSignal} signal
 * @param {(schedule: ScheduleSummary) => boolean} mayRead
 * @returns {Promise<Schedule>}
 */
export async function loadVisibleSchedule(name, signal, mayRead) {
  /** @type {{items: ScheduleSummary[]}} */
  const { items: [listed] } = await list("schedules", { prefix: name, limit: 1, page: undefined }, signal);
  return listed?.name === name && !mayRead(listed) ? { ...listed, repeat: repeatOf(listed) } : loadSchedule(name, signal);
}

/**
 * Create or replace a schedule. An error about the value has the location "/value".
 * @param {string} name
 * @param {Partial<Schedule>} schedule
 * @param {(change: import("./changes.js").Change) => Promise<unknown>} send
 */
export async function putSchedule(name, schedule, send) {
  const { topic, key, headers, missed, repeat, cron, timezone, every_s, format, value = "" } = schedule;
  const invalid = format === "json" && syntaxError(value);
  if (invalid) throw new FieldError("/value", `The value is not valid JSON: ${invalid}`);
  const source = format === "json" ? value.trim() : stringify(format === "base64" ? value.replace(/\s/g, "") : value);
  const rest = stringify({ topic, key, headers, missed, ...(repeat === "cron" ? { cron, timezone } : { every_s }) });
  try {
    await send({ method: "PUT", path: schedulePath(name), body: `{"${format}":${source},${rest.slice(1)}` });
  } catch (cause) {
    const error = /** @type {RequestError} */ (cause);
    if (error.problem?.location !== `/${format}`) throw error;
    throw new FieldError("/value", error.message.replace(`/${format}`, "The value"));
  }
}
