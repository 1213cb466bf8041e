// @ts-check
// Creates, edits and rotates users.
import { Dialog, DialogButton, closeDialog } from "../components/dialog.js";
import { Notice } from "../components/feedback.js";
import { Field } from "../components/form.js";
import { SettingsButton } from "../components/settings-form.js";
import { post } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { BOOLEAN, COUNT, NAMES, SIZE, applyChanges } from "../lib/settings.js";
import { parseDuration } from "../lib/units.js";

/**
 * @import { Send } from "../components/settings-form.js"
 * @import { Changes, Codec, Setting } from "../lib/settings.js"
 *
 * @typedef {object} UserFields
 * @property {string} name
 * @property {"cluster" | "file" | "both"} source
 * @property {"token" | "password" | "certificate" | "none"} kind
 * @property {"active" | "expiring" | "expired"} status
 * @property {boolean} admin
 * @property {boolean} monitor
 * @property {string[]} scram
 * @property {number} acls_count
 * @property {string | null} expires
 * @property {string | null} previous_secret_expires
 * @property {string[]} subscriptions
 * @property {Record<"partitions" | "stored_bytes" | "connections" | "requests_per_s" | "publish_bytes_per_s"
 *   | "read_bytes_per_s", number>} quotas
 * @property {{partitions: number, stored_bytes: number} | null} [usage]
 *
 * @typedef {UserFields & Record<typeof TOPIC_RIGHTS[number], string[]>} User
 * @typedef {{token?: string, unconfirmed_nodes: string[], different_auth_file_nodes?: string[]}} Outcome
 * @typedef {(outcome: Outcome) => void} OnChange
 */

export const TOPIC_RIGHTS = /** @type {const} */ (["publish", "read", "manage", "fetch", "describe"]);

/** @type {(name: string) => string} */
export const userPath = (name) => `v1/users/${encodeURIComponent(name)}`;

/** @type {Codec} */
const EXPIRY = {
  parse(text) {
    if (/^never$/i.test(text)) return null;
    const [, date] = text.match(/^(?:@|time:)?(\d{4}-.*)/i) ?? [];
    if (!date && Number(text) > 0) throw new Error(`“${text}” is ambiguous. Enter a date such as 2030-01-31, or a duration such as 90d`);
    if (!date) return new Date(Date.now() + 1000 * parseDuration(text)).toISOString();
    const lacksZone = /[T ]\d\d:[\d:.]+$/i.test(date);
    if (Date.parse(lacksZone ? `${date}Z` : date) < Date.now()) throw new Error(`“${text}” is in the past. To expire the user now, enter 0`);
    return text;
  },
  format: (value) => value ?? "",
};
const FLAG = { codec: BOOLEAN, choices: { false: "No", true: "Yes" }, fallback: false };
const PATTERNS = { codec: NAMES, fallback: [], placeholder: "None" };
const QUOTA = { codec: COUNT, zero: "Unlimited", isAdvanced: true };

/** @type {Setting[]} */
const USER_SETTINGS = [
  { path: "/publish", label: "Publish to", ...PATTERNS, hint: "Such as orders.>, refunds" },
  { path: "/read", label: "Read from", ...PATTERNS, hint: "Also through subscriptions" },
  { path: "/subscriptions", label: "Subscriptions and groups", ...PATTERNS, placeholder: "Those that it creates", hint: "Such as billing-*. Needed to share or delete a subscription" },
  { path: "/manage", label: "Manage", ...PATTERNS, hint: "Create, configure and delete topics" },
  { path: "/monitor", label: "Monitor", ...FLAG },
  { path: "/admin", label: "Admin", ...FLAG },
  { path: "/expires", label: "Expires", codec: EXPIRY, fallback: null, placeholder: "Never", hint: "Such as 90d or 2030-01-31 (UTC)", isWide: true },
  { path: "/fetch", label: "Fetch from", ...PATTERNS, hint: "Read without subscriptions", isAdvanced: true },
  { path: "/describe", label: "Describe", ...PATTERNS, hint: "See topics, but no messages", isAdvanced: true },
  { path: "/quotas/requests_per_s", label: "Requests per second", ...QUOTA },
  { path: "/quotas/connections", label: "Connections", ...QUOTA },
  { path: "/quotas/publish_bytes_per_s", label: "Published per second", ...QUOTA, codec: SIZE },
  { path: "/quotas/read_bytes_per_s", label: "Read per second", ...QUOTA, codec: SIZE },
  { path: "/quotas/partitions", label: "Partitions", ...QUOTA },
  { path: "/quotas/stored_bytes", label: "Storage", ...QUOTA, codec: SIZE },
];

/** @param {{onChange: OnChange}} props */
export function CreateUser({ onChange }) {
  const settings = [
    { path: "/name", label: "Name", isRequired: true, isWide: true, placeholder: "billing" },
    ...USER_SETTINGS,
    { path: "/scram", label: "Accept the token as a SCRAM password", ...FLAG, isWide: true, isAdvanced: true },
  ];
  const save = (/** @type {Changes} */ changes) => post("v1/users", applyChanges({}, changes)).then(onChange);
  return html`<${SettingsButton} label="Create user" settings=${settings} save=${save} />`;
}

/** @param {{user: User, onChange: OnChange}} props */
export function EditUser({ user, onChange }) {
  const save = (/** @type {Changes} */ changes, /** @type {Send} */ send) =>
    send({ method: "PATCH", path: userPath(user.name), body: applyChanges({}, changes) }).then(onChange);
  return html`
    <${SettingsButton} label="Edit" title="Edit user" settings=${USER_SETTINGS} config=${user} save=${save} />`;
}

/** @param {{user: User, onChange: OnChange}} props */
export function RotateUser({ user, onChange }) {
  const path = `${userPath(user.name)}:rotate`;
  const overlapOf = (/** @type {string} */ text) => ({ overlap_s: Math.ceil(parseDuration(text.trim() || "1h")) });
  const changes = (/** @type {{overlap: string, password?: string}} */ { overlap, password }) =>
    [{ method: "POST", path, body: overlapOf(overlap), secrets: password ? { password } : {} }];
  return html`
    <${DialogButton} label="Rotate" title="Rotate ${user.kind}" changes=${changes} onDone=${onChange}>
      <p>Both secrets work until the overlap ends. If the old one has leaked, enter 0.</p>
      <${Field} label="Overlap" name="overlap" placeholder="1h" />
      ${user.kind === "password" && html`
        <${Field} label="New password" name="password" type="password" autocomplete="new-password" placeholder="Generate one" />`}
    <//>`;
}

/**
 * Show a new token, and the nodes that have not confirmed a change.
 * @param {{outcome: Outcome, onClose: () => void}} props
 */
export function OutcomeDialog({ outcome: { token, unconfirmed_nodes, different_auth_file_nodes = [] }, onClose }) {
  const select = (/** @type {Event & {target: HTMLInputElement}} */ event) => event.target.select();
  return html`
    <${Dialog} title=${token ? "Copy the token" : "Change saved"} onClose=${onClose}>
      <div class="stack">
        ${token && html`<${Field} label="It cannot be shown again" name="token" readonly value=${token} onFocus=${select} />`}
        ${unconfirmed_nodes.length > 0 && html`
          <${Notice} tone="warn">
            No confirmation from ${unconfirmed_nodes.join(", ")}. An isolated node may use the old state until its copy expires.
          <//>`}
        ${different_auth_file_nodes.length > 0 && html`
          <${Notice} tone="warn">
            The auth file differs on ${different_auth_file_nodes.join(", ")}. A line for this user in that file still applies there.
          <//>`}
        <div class="actions"><button class="primary" onClick=${closeDialog}>Done</button></div>
      </div>
    <//>`;
}
