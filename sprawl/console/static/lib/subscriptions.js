// Loads subscription statistics.
import { get, subscriptionPath } from "./api.js";
import { record } from "./samples.js";

/** Return a subscription's statistics. */
export async function loadStatistics(name, signal) {
  return get(subscriptionPath(name), {}, signal);
}

/** Return a subscription with a `history` of its due count, backlog, in-flight count and backlog age. */
export async function loadSubscription(name, signal) {
  const details = await loadStatistics(name, signal);
  const sample = [details.due, details.backlog, details.in_flight, details.backlog_s];
  return { ...details, history: record(`subscription/${name}`, sample) };
}
