// Loads subscription statistics.
import { get, subscriptionPath } from "./api.js";
import { count } from "./format.js";
import { record } from "./samples.js";

/** Format a count, and mark it if it lacks a partition, or may include messages that a header filter will skip. */
export function filteredCount({ config, states, diagnosis }, value) {
  if (diagnosis?.code === "partition_unavailable") return `≥ ${count(value)}`;
  if (!value || !Object.keys(config?.filter?.headers ?? {}).length) return count(value);
  const isExact = states.exact && value <= states.waiting + states.delayed + states.blocked + states.leased;
  return (isExact ? "" : "≤ ") + count(value);
}

/** Return a subscription with a `history` of its due count, backlog, in-flight count and backlog age. */
export async function loadSubscription(name, signal) {
  const details = await get(subscriptionPath(name), {}, signal);
  const sample = [details.due, details.backlog, details.in_flight, details.backlog_s];
  return { ...details, history: record(`subscription/${name}`, sample) };
}
