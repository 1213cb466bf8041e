// @ts-check
// Loads the rates and backlogs that the nodes have recorded, so that charts start with a history.
import { get } from "./api.js";

/**
 * @typedef {"cluster" | "topics" | "subscriptions"} Scope
 * @typedef {(number | null)[][]} Columns Times in seconds, followed by one column per metric.
 *
 * @typedef {object} ActivityResponse
 * @property {number} step_s
 * @property {number} count
 * @property {number} age_s
 * @property {boolean} complete
 * @property {number} partial_count
 * @property {boolean} truncated
 * @property {{name: string, values: Record<string, number[]>}[]} series
 */

/** The recent samples of one scope. The name of the cluster's series is "". */
export class Activity {
  #series;
  #isTruncated;

  /** @param {ActivityResponse} response */
  constructor({ step_s, count, age_s, complete, partial_count, truncated, series }) {
    const lastTime = Date.now() / 1000 - age_s;
    this.times = Array.from({ length: count }, (_, index) => lastTime - (count - 1 - index) * step_s);
    /** Whether the latest sample has the parts of all nodes. */
    this.isComplete = complete && partial_count < count;
    /** The time of the last sample that may lack a node's part, if there is one. */
    this.partialUntil = this.times[partial_count - 1];
    this.names = series.map(({ name }) => name);
    this.#series = new Map(series.map(({ name, values }) => [name, values]));
    this.#isTruncated = truncated;
  }

  /**
   * Return the samples of a metric, or none if the nodes may not have recorded this name.
   * @param {string} name
   * @param {string} metric
   * @returns {number[]}
   */
  values(name, metric) {
    return this.#series.get(name)?.[metric] ?? (this.#isTruncated ? [] : this.times.map(() => 0));
  }

  /** @type {(name: string, metric: string) => number | null} */
  latest = (name, metric) => this.values(name, metric).at(-1) ?? null;

  /**
   * Return chart data. Of `recent`, which has the same columns, only the newer samples are added.
   * @param {string} name
   * @param {string[]} metrics
   * @param {Columns} [recent]
   * @returns {Columns}
   */
  columns(name, metrics, recent) {
    const recorded = [this.times, ...metrics.map((metric) => this.values(name, metric))];
    if (!recent) return recorded;
    if (recorded.some((column) => !column.length)) return recent;
    const first = recent[0]?.findIndex((time) => Number(time) > Number(this.times.at(-1))) ?? -1;
    return first < 0 ? recorded : recorded.map((column, at) => [...column, ...(recent[at]?.slice(first) ?? [])]);
  }
}

/**
 * @param {{scope: Scope, name?: string, count?: number}} query
 * @param {AbortSignal} signal
 * @returns {Promise<Activity>}
 */
export async function loadActivity(query, signal) {
  return new Activity(await get("v1/activity", query, signal));
}

/**
 * Like `loadActivity`, but treat a failure as unknown values, so that a list can be shown anyway.
 * @type {typeof loadActivity}
 */
export const loadOptionalActivity = (query, signal) =>
  loadActivity(query, signal).catch(() =>
    new Activity({ step_s: 0, count: 0, age_s: 0, complete: false, partial_count: 0, truncated: true, series: [] }));

/**
 * Format messages per second, with decimals only for low rates.
 * @param {number | null | undefined} rate
 * @returns {string}
 */
export const formatThroughput = (rate) =>
  rate?.toLocaleString("en-US", { maximumFractionDigits: rate < 10 ? 1 : 0 }) ?? "–";
