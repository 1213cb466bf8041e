// @ts-check
// Shows, creates and edits the settings of a topic.
import { Card, Fields } from "../components/page.js";
import { SettingsButton, SettingsList } from "../components/settings-form.js";
import { request, topicPath } from "../lib/api.js";
import { time } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { link, navigate } from "../lib/router.js";
import { BOOLEAN, COUNT, DURATION, FieldError, SIZE, applyChanges, takeName } from "../lib/settings.js";

/**
 * @import { Send } from "../components/settings-form.js"
 * @import { Changes, Setting, Texts } from "../lib/settings.js"
 * @import { RequestError, Topic } from "../lib/types.js"
 */

/** @type {(texts: Texts) => boolean} */
const deletes = (texts) => texts["/cleanup_policy"] !== "compact";
/** @type {(texts: Texts) => boolean} */
const compacts = (texts) => texts["/cleanup_policy"] !== "delete";

/** @type {Setting[]} */
const SETTINGS = [
  { path: "/partitions", label: "Partitions", codec: COUNT, fallback: 1, isRequired: true, hint: "Can be raised, but not lowered" },
  {
    path: "/cleanup_policy",
    label: "Cleanup policy",
    choices: { delete: "Delete old messages", compact: "Keep each key's latest value", "compact,delete": "Both" },
    fallback: "delete",
  },
  { path: "/retention/age_s", label: "Retention time", codec: DURATION, zero: "Unlimited", hint: "Such as 12h or 7 days", appliesTo: deletes },
  { path: "/retention/bytes", label: "Retention size", codec: SIZE, zero: "Unlimited", hint: "Per partition, such as 10 GB", appliesTo: deletes },
  { path: "/retention/count", label: "Retention count", codec: COUNT, zero: "Unlimited", hint: "Messages per partition", appliesTo: deletes },
  {
    path: "/retention/acknowledged",
    label: "Acknowledged messages",
    codec: BOOLEAN,
    choices: { false: "Keep", true: "Remove" },
    fallback: false,
    hint: "Once every subscription is done with them",
  },
  { path: "/tombstone_retention_s", label: "Tombstone retention", codec: DURATION, fallback: 86_400, appliesTo: compacts },
  { path: "/min_compaction_lag_s", label: "Minimum compaction lag", codec: DURATION, zero: "None", appliesTo: compacts },
  { path: "/ttl_s", label: "Message TTL", codec: DURATION, zero: "None", hint: "For messages without their own", isAdvanced: true },
  { path: "/max_message_bytes", label: "Maximum message size", codec: SIZE, fallback: 10_485_760, isAdvanced: true },
  {
    path: "/durability",
    label: "Durability",
    choices: { default: "Default", memory: "Memory", disk: "Disk", quorum: "Quorum in memory", "quorum-disk": "Quorum on disk" },
    fallback: "default",
    hint: "Where a message is when a publish succeeds",
    isAdvanced: true,
  },
  { path: "/discard", label: "When storage is full", choices: { new: "Reject publishes", old: "Drop the oldest messages" }, isAdvanced: true },
  { path: "/dedup_window_s", label: "Deduplication window", codec: DURATION, fallback: 600, hint: "How long idempotency keys are kept", isAdvanced: true },
  { path: "/partitioner", label: "Partitioner", choices: { xxh3: "xxh3", murmur2: "murmur2 (as in Kafka)" }, fallback: "murmur2", isAdvanced: true },
  {
    path: "/time_basis",
    label: "Time basis",
    choices: { append: "Append time", record: "Record timestamp" },
    fallback: "append",
    hint: "For the retention time and start times",
    isAdvanced: true,
  },
];

/** @type {Setting[]} */
const CREATION_SETTINGS = [
  { path: "/name", label: "Name", isRequired: true, isWide: true, placeholder: "orders.created" },
  ...SETTINGS.map(withNodeDefault),
];

/**
 * Label the empty value of a setting whose default depends on the node.
 * @param {Setting} setting
 * @returns {Setting}
 */
function withNodeDefault(setting) {
  if (setting.path === "/discard") return { ...setting, choices: { "": "Default", ...setting.choices } };
  return ["/retention/age_s", "/retention/bytes"].includes(setting.path) ? { ...setting, zero: "Default" } : setting;
}

/** @param {Changes} fields */
async function create(fields) {
  const [name, changes] = takeName(fields);
  await request("PUT", topicPath(name), { query: { mode: "create" }, body: applyChanges({}, changes) })
    .catch((/** @type {RequestError} */ error) => {
      const isAboutName = ["expectation_failed", "invalid_topic"].includes(error.problem?.code ?? "");
      throw isAboutName ? new FieldError("/name", error.message) : error;
    });
  navigate(link("topics", name));
}

export function CreateTopic() {
  return html`<${SettingsButton} label="Create topic" settings=${CREATION_SETTINGS} save=${create} />`;
}

/** @param {{topic: Topic, reload: () => void}} props */
export function EditTopic({ topic: { name, config }, reload }) {
  // The node keeps the settings that a request omits.
  const save = (/** @type {Changes} */ changes, /** @type {Send} */ send) =>
    send({ method: "PUT", path: topicPath(name), query: { mode: "update" }, body: applyChanges({}, changes) }).then(reload);
  return html`<${SettingsButton} label="Edit" title="Edit topic" settings=${SETTINGS} config=${config} save=${save} />`;
}

/** @param {{topic: Topic}} props */
export function TopicSettings({ topic: { topic_id, created, config } }) {
  const extra = [["Replicas", config.replicas], ["Created", time(created)], ["ID", html`<code>${topic_id}</code>`]];
  return html`
    <${Card}><${SettingsList} settings=${config.retention ? SETTINGS : []} config=${config} extra=${extra} /><//>
    ${config.kafka && html`<${Card} title="Kafka settings"><${Fields} of=${config.kafka} /><//>`}`;
}
