// @ts-check
// Creates and edits schedules.
import { SettingsButton } from "../components/settings-form.js";
import { find } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { link, navigate } from "../lib/router.js";
import { loadSchedule, putSchedule, schedulePath } from "../lib/schedules.js";
import { DURATION, FieldError, HEADERS, TEXT, TEXT_KEY, applyChanges, takeName } from "../lib/settings.js";
import { parseDuration } from "../lib/units.js";

/**
 * @import { Send } from "../components/settings-form.js"
 * @import { Schedule } from "../lib/schedules.js"
 * @import { Changes, Setting, Texts } from "../lib/settings.js"
 */

/** @type {(texts: Texts) => boolean} */
const usesCron = (texts) => texts["/repeat"] === "cron";

/** @type {Setting[]} */
export const SCHEDULE_SETTINGS = [
  { path: "/topic", label: "Topic", isRequired: true, placeholder: "jobs" },
  { path: "/repeat", label: "Repeat", choices: { interval: "At an interval", cron: "By cron expression" }, fallback: "interval" },
  {
    path: "/every_s",
    label: "Interval",
    codec: { ...DURATION, parse: (text) => parseDuration(text.replace(/^every\s+/i, "")) },
    isRequired: true,
    isWide: true,
    hint: "Such as 30s, 15m or 1 day",
    appliesTo: (texts) => !usesCron(texts),
  },
  { path: "/cron", label: "Cron expression", isRequired: true, placeholder: "0 9 * * MON-FRI", hint: "Minute, hour, day, month, weekday", appliesTo: usesCron },
  { path: "/timezone", label: "Time zone", fallback: "UTC", hint: "Such as Europe/Berlin", appliesTo: usesCron },
  { path: "/format", label: "Format", choices: { payload: "Text", json: "JSON", base64: "Base64" }, fallback: "payload" },
  { path: "/key", label: "Key", codec: TEXT_KEY, placeholder: "None" },
  { path: "/value", label: "Value", codec: { ...TEXT, keepsSpaces: true, rows: 4 } },
  { path: "/headers", label: "Headers", codec: HEADERS, fallback: {}, placeholder: "region: eu", hint: "One per line", isAdvanced: true },
  {
    path: "/missed",
    label: "After an outage",
    choices: { latest: "Publish the latest missed message", all: "Publish all missed messages", skip: "Skip missed messages" },
    fallback: "latest",
    isWide: true,
    isAdvanced: true,
  },
];

/**
 * @param {Changes} fields
 * @param {Send} send
 */
async function create(fields, send) {
  const [name, changes] = takeName(fields);
  // PUT would replace an existing schedule.
  if (await find(schedulePath(name))) throw new FieldError("/name", `Schedule ${name} already exists`);
  await putSchedule(name, applyChanges({ repeat: "interval", format: "payload" }, changes), send);
  navigate(link("schedules", name));
}

export function CreateSchedule() {
  const name = { path: "/name", label: "Name", isRequired: true, isWide: true, placeholder: "daily-report" };
  return html`<${SettingsButton} label="Create schedule" settings=${[name, ...SCHEDULE_SETTINGS]} save=${create} />`;
}

/** @param {{schedule: Schedule, reload: () => void}} props */
export function EditSchedule({ schedule, reload }) {
  /**
   * @param {Changes} changes
   * @param {Send} send
   */
  async function save(changes, send) {
    // PUT replaces the whole schedule, so send the other fields as they are now.
    await putSchedule(schedule.name, applyChanges(await loadSchedule(schedule.name), changes), send);
    reload();
  }
  return html`
    <${SettingsButton} label="Edit" title="Edit schedule" settings=${SCHEDULE_SETTINGS} config=${schedule} save=${save}
      savesUnchanged=${Boolean(schedule.error)} />`;
}
