// @ts-check
// Loads pages of topics, subscriptions and consumer groups together with their rates.
import { loadOptionalActivity } from "./activity.js";
import { get, list } from "./api.js";
import { sum } from "./format.js";
import { loadSortedPage, sortRows } from "./sorting.js";

/**
 * @import { Activity } from "./activity.js"
 * @import { Page, Query } from "./types.js"
 * @typedef {{name: string, topics: string[]}} Listed
 */

/**
 * Load a page in the order of `query`, after `describe` has added each row's recent activity.
 * @template {object} T
 * @param {(range: {limit: number, page?: string}) => Promise<Page<Listed>>} load
 * @param {Promise<Activity>} pendingActivity
 * @param {(row: Listed, activity: Activity) => T} describe
 * @param {Query} query
 * @param {number} size
 */
function loadWithActivity(load, pendingActivity, describe, query, size) {
  return loadSortedPage(async (range) => {
    const [{ items, ...rest }, activity] = await Promise.all([load(range), pendingActivity]);
    return { ...rest, items: items.map((row) => ({ ...row, ...describe(row, activity) })) };
  }, query, size);
}

/**
 * @param {Query} query
 * @param {AbortSignal} signal
 */
export function loadTopics(query, signal) {
  return loadWithActivity(
    ({ limit, page }) => list("topics", { search: query.q, limit, page }, signal),
    loadOptionalActivity({ scope: "topics" }, signal),
    ({ name }, activity) => ({
      rate: activity.latest(name, "published_per_s"),
      trend: activity.values(name, "published_per_s"),
    }),
    query,
    50,
  );
}

/**
 * Load a page with statistics. Each subscription has its own owner, so each can fail separately.
 * @param {Query} query `topic` selects the subscriptions that read a topic.
 * @param {AbortSignal} signal
 */
export async function loadSubscriptions(query, signal) {
  const found = await loadWithActivity(
    ({ limit, page }) => list("subscriptions", { prefix: query.q, topic: query.topic, limit, page }, signal),
    loadOptionalActivity({ scope: "subscriptions" }, signal),
    ({ name }, activity) => ({
      rate: activity.latest(name, "acked_per_s"),
      trend: activity.values(name, "due"),
      // The recorded values select the page. Exact ones replace them below.
      due: activity.latest(name, "due"),
      backlog: activity.latest(name, "backlog"),
      backlog_s: activity.latest(name, "backlog_s"),
      in_flight: activity.latest(name, "in_flight"),
      dead_letter_depth: activity.latest(name, "dead_letters"),
    }),
    query,
    25,
  );
  const rows = /** @type {Listed[]} */ (found.items);
  if (!rows.length) return found;
  /** @type {{subscriptions: {name: string, stats?: object, error?: {detail: string}}[]}} */
  const { subscriptions } = await get("v1/subscriptions", { names: rows.map(({ name }) => name).join(), stats: true }, signal);
  const items = rows.flatMap((row) => subscriptions
    .filter(({ name }) => name === row.name)
    .map(({ stats, error }) => ({ ...row, ...stats, error })));
  return { ...found, items: sortRows(items, query.sort) };
}

/**
 * Load a page of groups. A group's `rate` is the publish rate of its topics.
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {number} [size]
 */
export function loadGroups(query, signal, size = 25) {
  return loadWithActivity(
    async ({ limit, page }) => {
      const response = await get("v1/consumer-groups", { prefix: query.q, page_token: page, limit }, signal);
      return { items: response.groups, next: response.next_page_token };
    },
    loadOptionalActivity({ scope: "topics", count: 1 }, signal),
    ({ topics }, activity) => {
      const rates = topics.map((topic) => activity.latest(topic, "published_per_s"));
      return { rate: rates.includes(null) ? null : sum(rates, Number) };
    },
    query,
    size,
  );
}
