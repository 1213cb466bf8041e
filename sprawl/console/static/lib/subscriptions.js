// Loads subscription statistics.
import { get, subscriptionPath } from "./api.js";
import { record } from "./samples.js";

/** Return a subscription's statistics. Nodes before 0.6.0 have no `due`, so the backlog stands in. */
export async function loadStatistics(name, signal) {
  const details = await get(subscriptionPath(name), {}, signal);
  return { ...details, due: details.due ?? details.backlog };
}

/** Return a subscription with a `history` of its due count, backlog, in-flight count and backlog age. */
export async function loadSubscription(name, signal) {
  const details = await loadStatistics(name, signal);
  const sample = [details.due, details.backlog, details.in_flight, details.backlog_s];
  return { ...details, history: record(`subscription/${name}`, sample) };
}
