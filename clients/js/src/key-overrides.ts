import type { Caller } from "./caller.js";
import { invalid } from "./errors.js";
import { checkOptions } from "./options.js";
import { subscriptionPath } from "./subscriptions.js";

/** The settings of one key, with the names of the HTTP API. Omitted ones keep their values. */
export interface KeySettings {
  /** The most leased messages with the key. 0 is unlimited, and null is the subscription's limit per key. */
  max_in_flight?: number | null;
  /** The most deliveries per second. 0 is unlimited, and null is the subscription's limit per key. */
  max_rate?: number | null;
  /** Delivers no message with the key. Messages that are already leased may finish. */
  paused?: boolean;
}

/** A key that is paused or has its own limits. One that is not UTF-8 is in `key_base64`. */
export interface KeyOverride extends Required<KeySettings> {
  key?: string;
  key_base64?: string;
}

interface Page {
  keys: KeyOverride[];
  next_page_token: string | null;
}

export const NO_OVERRIDE: KeySettings = { max_in_flight: null, max_rate: null, paused: false };

export async function setKey(
  caller: Caller,
  subscription: string,
  key: string | Uint8Array,
  settings: KeySettings,
): Promise<KeyOverride> {
  checkOptions("setKey", settings, Object.keys(NO_OVERRIDE));
  for (const [name, value] of Object.entries(settings)) {
    // JSON would turn these into null, which removes the limit.
    if (typeof value === "number" && !Number.isFinite(value)) throw invalid(`${name} must be finite, got ${value}`);
  }
  const named = key instanceof Uint8Array ? { key_base64: key.toBase64() } : { key };
  const options = { body: { ...named, ...settings }, isIdempotent: true };
  return caller.call<KeyOverride>("PATCH", `${subscriptionPath(subscription)}/keys`, options);
}

export async function* listKeys(caller: Caller, subscription: string): AsyncIterable<KeyOverride> {
  let query = "";
  do {
    const page = await caller.call<Page>("GET", `${subscriptionPath(subscription)}/keys${query}`);
    yield* page.keys;
    query = page.next_page_token ? `?page_token=${encodeURIComponent(page.next_page_token)}` : "";
  } while (query);
}
