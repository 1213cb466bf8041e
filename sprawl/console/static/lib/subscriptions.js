// Loads subscription statistics.
import { get, subscriptionPath } from "./api.js";
import { record } from "./samples.js";

/** Return a subscription with a `history` of its backlog, in-flight count and backlog age. */
export async function loadSubscription(name, signal) {
  const details = await get(subscriptionPath(name), {}, signal);
  const sample = [details.backlog, details.in_flight, details.backlog_s];
  return { ...details, history: record(`subscription/${name}`, sample) };
}
