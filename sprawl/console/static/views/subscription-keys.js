// @ts-check
// The keys of a subscription that are paused or have their own limits.
import { Badge, Empty, Failure, Loaded } from "../components/feedback.js";
import { wholeKey } from "../components/key.js";
import { Card } from "../components/page.js";
import { SettingsButton } from "../components/settings-form.js";
import { Pager, Table } from "../components/table.js";
import { get, request, subscriptionPath } from "../lib/api.js";
import { formatKey, parseKey } from "../lib/notation.js";
import { html } from "../lib/preact.js";
import { POLL_MS, useAction, useResource } from "../lib/resource.js";
import { BOOLEAN, COUNT, RATE, TEXT, applyChanges } from "../lib/settings.js";

/**
 * @import { Changes, Codec, JsonObject, Setting } from "../lib/settings.js"
 * @import { Query, Resource, Subscription } from "../lib/types.js"
 *
 * @typedef {object} Override
 * @property {string} [key]
 * @property {string} [key_base64]
 * @property {number | null} max_in_flight
 * @property {number | null} max_rate
 * @property {boolean} paused
 */

const PAGE_SIZE = 100;
const NO_OVERRIDE = { max_in_flight: null, max_rate: null, paused: false };

/**
 * Let a limit be "Unlimited". An empty field stands for the subscription's limit.
 * @type {(codec: Codec) => Codec}
 */
const limitOf = (codec) => ({
  ...codec,
  parse: (text) => (/^(unlimited|0)$/i.test(text) ? 0 : codec.parse(text)),
  format: (value) => (value === 0 ? "Unlimited" : codec.format(value)),
});
const [IN_FLIGHT_LIMIT, RATE_LIMIT] = [limitOf(COUNT), limitOf(RATE)];

/** @type {Setting} */
const KEY = {
  path: "/key",
  label: "Key",
  codec: { ...TEXT, parse: parseKey, keepsSpaces: true },
  hint: "If the key has an override, this one replaces it",
  isRequired: true,
  isWide: true,
};
/** @type {Setting[]} */
const SETTINGS = [
  { path: "/max_in_flight", label: "In-flight limit", codec: IN_FLIGHT_LIMIT, placeholder: "Default", hint: "0 is unlimited" },
  { path: "/max_rate", label: "Rate limit", codec: RATE_LIMIT, placeholder: "Default", hint: "Such as 10/s; 0 is unlimited" },
  { path: "/paused", label: "Delivery", codec: BOOLEAN, choices: { false: "Active", true: "Paused" }, fallback: false },
];

/** @type {(name: string, body: JsonObject) => Promise<unknown>} */
const patch = (name, body) => request("PATCH", `${subscriptionPath(name)}/keys`, { body });

/** @type {(changes: Changes) => JsonObject} */
const bodyOf = (changes) => applyChanges({}, new Map([...changes].map(([path, value]) => [path, value ?? null])));

/** @type {(codec: Codec, value: number | null) => string} */
const formatLimit = (codec, value) => (value === null ? "Default" : codec.format(/** @type {never} */ (value)));

/** @param {{name: string, override: Override, reload: () => void}} props */
function Actions({ name, override, reload }) {
  const { key, key_base64, paused } = override;
  const change = (/** @type {JsonObject} */ fields) =>
    patch(name, { ...(key === undefined ? { key_base64 } : { key }), ...fields }).then(reload);
  const action = /** @type {{run: (fields: JsonObject) => void, error?: Error}} */ (useAction(change));
  const config = Object.fromEntries(Object.entries(override).filter(([, value]) => value !== null));
  return html`
    <div class="actions">
      <${SettingsButton} label="Edit" title="Edit override" settings=${SETTINGS} config=${config}
        save=${(/** @type {Changes} */ changes) => change(bodyOf(changes))} />
      <button onClick=${() => action.run({ paused: !paused })}>${paused ? "Resume key" : "Pause key"}</button>
      <button onClick=${() => action.run(NO_OVERRIDE)}>Reset</button>
    </div>
    <${Failure} error=${action.error} />`;
}

/** @param {{subscription: Subscription, rights: {manage?: boolean}, query: Query}} props */
export function SubscriptionKeys({ subscription: { name }, rights, query }) {
  const load = (/** @type {AbortSignal} */ signal) =>
    get(`${subscriptionPath(name)}/keys`, { limit: PAGE_SIZE, page_token: query.page }, signal);
  /** @type {Resource<{keys: Override[], next_page_token: string | null}>} */
  const resource = useResource(load, [name, query.page], POLL_MS);
  const { data, reload } = resource;
  /** @type {[string, (one: Override) => unknown, string?][]} */
  const columns = [
    ["Key", wholeKey, "name key mono"],
    ["Delivery", ({ paused }) => html`<${Badge} tone=${paused ? "warn" : "good"}>${paused ? "Paused" : "Active"}<//>`],
    ["In-flight limit", (one) => formatLimit(IN_FLIGHT_LIMIT, one.max_in_flight), "number"],
    ["Rate limit", (one) => formatLimit(RATE_LIMIT, one.max_rate), "number"],
  ];
  if (rights.manage) columns.push(["", (override) => html`<${Actions} ...${{ name, override, reload }} />`, "number"]);
  /** @param {Changes} changes */
  function add(changes) {
    const { key, ...fields } = bodyOf(changes);
    return patch(name, { ...NO_OVERRIDE, ...fields, .../** @type {JsonObject} */ (key) }).then(reload);
  }
  const actions = rights.manage && html`<${SettingsButton} label="Add override" settings=${[KEY, ...SETTINGS]} save=${add} />`;
  return html`
    <${Card} title="Overrides" actions=${actions}>
      <${Loaded} resource=${resource}>
        ${() => html`
          <${Table} columns=${columns} rows=${data?.keys} rowProps=${(/** @type {Override} */ one) => ({ key: formatKey(one) })}>
            <${Empty} title="No key is paused or has its own limits" />
          <//>
          <${Pager} query=${query} next=${data?.next_page_token} />`}
      <//>
    <//>`;
}
