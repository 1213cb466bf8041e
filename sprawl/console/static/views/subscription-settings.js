// @ts-check
// Shows, creates and edits the settings of a subscription.
import { Card } from "../components/page.js";
import { SettingsButton, SettingsList } from "../components/settings-form.js";
import { subscriptionPath } from "../lib/api.js";
import { dryRun } from "../lib/changes.js";
import { html } from "../lib/preact.js";
import { useRights } from "../lib/rights.js";
import { link, navigate } from "../lib/router.js";
import {
  BOOLEAN, COUNT, DURATION, DURATIONS, FieldError, HEADERS, NAMES, RATE, applyChanges, takeName,
} from "../lib/settings.js";

/**
 * @import { Send } from "../components/settings-form.js"
 * @import { Change } from "../lib/changes.js"
 * @import { Changes, JsonObject, Setting, Texts } from "../lib/settings.js"
 * @import { RequestError, Subscription } from "../lib/types.js"
 */

/** @type {(texts: Texts) => boolean} */
const hasWebhook = (texts) => Boolean(texts["/push/url"]?.trim());

/** @type {Setting} */
const TOPICS = {
  path: "/topics", label: "Topics or patterns", codec: NAMES, isRequired: true, isWide: true, placeholder: "orders.*, refunds",
};
/** @type {Setting} */
const START = {
  path: "/from", label: "Start at", choices: { earliest: "Oldest message", latest: "Next new message" }, fallback: "earliest",
};
// A new subscription gets what its form shows, also where the node has another default.
const CREATION_DEFAULTS = { from: START.fallback, order: "key" };

/** @type {Setting[]} */
const DELIVERY_SETTINGS = [
  { path: "/lease_s", label: "Lease", codec: DURATION, fallback: 30, hint: "Time to acknowledge, such as 30s or 5m" },
  { path: "/max_attempts", label: "Maximum attempts", codec: COUNT, fallback: 10, zero: "Unlimited", hint: "Then a message is dead-lettered" },
  { path: "/retry", label: "Retry delays", codec: DURATIONS, fallback: [1, 5, 30, 120], hint: "Separated by commas. The last one repeats" },
  { path: "/dead_letter", label: "Dead-letter topic", placeholder: "NAME.dead", isAdvanced: true },
  {
    path: "/history",
    label: "History",
    codec: BOOLEAN,
    choices: { false: "Off", true: "Record each attempt" },
    fallback: false,
    hint: "Keeps attempts and results in NAME.history",
    isAdvanced: true,
  },
  { path: "/order", label: "Order", choices: { key: "In order for each key", none: "Any order" }, fallback: "key", isAdvanced: true },
  {
    path: "/fair",
    label: "Fair delivery",
    codec: BOOLEAN,
    choices: { false: "Oldest message first", true: "Keys take turns" },
    fallback: false,
    isAdvanced: true,
  },
  { path: "/max_in_flight_per_key", label: "In-flight limit per key", codec: COUNT, zero: "Unlimited", hint: "Needs any order, and implies fair delivery", isAdvanced: true },
  { path: "/max_rate_per_key", label: "Rate limit per key", codec: RATE, zero: "Unlimited", hint: "Implies fair delivery", isAdvanced: true },
  { path: "/max_rate", label: "Rate limit", codec: RATE, zero: "Unlimited", hint: "Such as 10/s or 600/min", isAdvanced: true },
  { path: "/max_in_flight", label: "Maximum in flight", codec: COUNT, placeholder: "Default", hint: "Unacknowledged messages", isAdvanced: true },
  {
    path: "/ack",
    label: "Acknowledgement",
    choices: { explicit: "By the consumer", auto: "After sending", none: "Before sending (at most once)" },
    fallback: "explicit",
    isAdvanced: true,
  },
  {
    path: "/on_full",
    label: "When consumers fall behind",
    choices: { block: "Wait", drop_oldest: "Drop the oldest messages", disconnect: "Disconnect them" },
    fallback: "block",
    isAdvanced: true,
  },
  { path: "/idle_expiry_s", label: "Delete when idle for", codec: DURATION, zero: "Never", isAdvanced: true },
  { path: "/filter/headers", label: "Header filter", codec: HEADERS, fallback: {}, placeholder: "region: eu", hint: "One per line. All must match", isAdvanced: true },
];

/** @type {Setting[]} */
const ADMIN_SETTINGS = [
  {
    path: "/hold_retention",
    label: "Unacknowledged messages",
    codec: BOOLEAN,
    choices: { false: "Follow the topic's retention", true: "Keep beyond retention" },
    fallback: false,
    isAdvanced: true,
  },
  { path: "/push/url", label: "Webhook URL", placeholder: "None: consumers pull", isWide: true, isAdvanced: true },
  { path: "/push/secret_ref", label: "Signing secret", hint: "A file name in the node's secrets directory", isAdvanced: true, appliesTo: hasWebhook },
  { path: "/push/concurrency", label: "Concurrent requests", codec: COUNT, fallback: 16, hint: "Up to 512", isAdvanced: true, appliesTo: hasWebhook },
  { path: "/push/headers", label: "Webhook headers", codec: HEADERS, fallback: {}, hint: "One per line", isAdvanced: true, appliesTo: hasWebhook },
];

/** @type {(isAdmin: boolean) => Setting[]} */
const deliverySettings = (isAdmin) => [...DELIVERY_SETTINGS, ...(isAdmin ? ADMIN_SETTINGS : [])];

/** @type {(name: string, config: JsonObject, changes: Changes) => Change} */
function put(name, config, changes) {
  const body = applyChanges(config, changes);
  if (changes.has("/push/url") && !changes.get("/push/url")) delete body.push;
  return { method: "PUT", path: subscriptionPath(name), body };
}

/** @type {(name: string, changes: Changes) => Change} */
function patch(name, changes) {
  const body = applyChanges({}, new Map([...changes].map(([path, value]) => [path, value ?? null])));
  if (changes.has("/push/url") && !changes.get("/push/url")) body.push = null;
  if (changes.has("/filter/headers") && !changes.get("/filter/headers")) body.filter = null;
  return { method: "PATCH", path: subscriptionPath(name), body };
}

/** @type {(fields: Changes, send: Send) => Promise<void>} */
async function create(fields, send) {
  const [name, changes] = takeName(fields);
  const exists = new FieldError("/name", `Subscription ${name} already exists`);
  const change = put(name, CREATION_DEFAULTS, changes);
  try {
    // A request that agrees with an existing subscription succeeds, and its dry run describes that.
    if ("config" in await dryRun(change)) throw exists;
    await send(change);
  } catch (cause) {
    const error = /** @type {RequestError} */ (cause);
    throw error.problem?.code === "subscription_conflict" && error.message.includes("replace") ? exists : error;
  }
  navigate(link("subscriptions", name));
}

/** @param {{topic?: string}} props The topic that the form starts with. */
export function CreateSubscription({ topic }) {
  const settings = [
    { path: "/name", label: "Name", isRequired: true, isWide: true, placeholder: "billing" },
    { ...TOPICS, fallback: topic && [topic] },
    START,
    ...deliverySettings(useRights().admin),
  ];
  const save = (/** @type {Changes} */ changes, /** @type {Send} */ send) =>
    create(new Map([["/topics", [topic]], ...changes]), send);
  return html`<${SettingsButton} label="Create subscription" settings=${settings} save=${save} />`;
}

/** @param {{subscription: Subscription, reload: () => void}} props */
export function EditSubscription({ subscription: { name, config }, reload }) {
  const start = { ...START, label: "Start added topics at", hint: "The other topics keep their position" };
  const settings = [TOPICS, start, ...deliverySettings(useRights().admin)];
  const save = (/** @type {Changes} */ changes, /** @type {Send} */ send) => send(patch(name, changes)).then(reload);
  return html`<${SettingsButton} label="Edit" title="Edit subscription" ...${{ settings, config, save }} />`;
}

/** @param {{subscription: Subscription}} props */
export function SubscriptionSettings({ subscription: { config } }) {
  const settings = [TOPICS, START, ...DELIVERY_SETTINGS, ...ADMIN_SETTINGS];
  // Only an admin gets the address of a webhook.
  const hasHiddenWebhook = !useRights().admin && config.push;
  const shown = hasHiddenWebhook ? settings.filter(({ path }) => !path.startsWith("/push/")) : settings;
  return html`
    <${Card}>
      <${SettingsList} settings=${shown} config=${config} extra=${hasHiddenWebhook ? [["Webhook URL", "Hidden"]] : []} />
    <//>`;
}
