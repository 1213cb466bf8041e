// @ts-check
// Loads the steps, waits and signals of a job, and the job batches of its children.
import { get } from "./api.js";
import { useRef } from "./preact.js";
import { POLL_MS, useResource } from "./resource.js";

/**
 * @import { JobStatus, StepEntry, TimelinePage } from "./types.js"
 * @import { Summary } from "../views/job-batches.js"
 */

const CHILDREN_POLL_MS = 4000;

/**
 * Return all entries of a job. Its status has only the first page.
 * @param {JobStatus} job
 * @returns {StepEntry[]}
 */
export function useSteps({ id, subscription, publisher_id: key, timeline }) {
  /** @type {{current: StepEntry[]}} */
  const later = useRef([]);
  const nextAfter = timeline?.next_after;
  /** @param {AbortSignal} signal */
  async function load(signal) {
    for (let after = later.current.at(-1)?.sequence ?? nextAfter; after; ) {
      /** @type {TimelinePage} */
      const page = await get(`v1/messages/${id}:timeline`, { subscription, idempotency_key: key, after }, signal);
      signal.throwIfAborted();
      later.current = [...later.current, ...page.entries];
      after = page.next_after;
    }
  }
  useResource(load, [Boolean(nextAfter)], nextAfter ? POLL_MS : undefined);
  // A cursor or a wait replaces the earlier entry of its name.
  const entries = [...timeline?.entries ?? [], ...later.current].sort((one, other) => one.sequence - other.sequence);
  return [...new Map(entries.map((one) => [one.kind === "signal" ? one.sequence : `${one.kind} ${one.name}`, one])).values()];
}

/**
 * Return the job batches of a job's children that the caller may see, by id.
 * @param {string} jobId
 * @param {StepEntry[]} steps
 * @returns {Map<string, Summary>}
 */
export function useChildren(jobId, steps) {
  const hasChildren = steps.some((one) => one.job_batch);
  /** @param {AbortSignal} signal */
  async function load(signal) {
    const found = new Map();
    for (let token = hasChildren ? "" : null; token !== null; ) {
      const page = await get("v1/job-batches", { prefix: `${jobId}.`, page_token: token }, signal);
      for (const batch of page.job_batches) found.set(batch.id, batch);
      token = page.next_page_token;
    }
    return found;
  }
  return useResource(load, [hasChildren], hasChildren ? CHILDREN_POLL_MS : undefined).data ?? new Map();
}

/**
 * Return the name of the signal that a job's last unfinished wait expects.
 * @param {StepEntry[]} steps
 */
export function awaitedSignal(steps) {
  const ended = new Set(steps.filter((one) => ["received", "elapsed"].includes(one.kind)).map((one) => one.name));
  return steps.findLast((one) => one.kind === "wait" && !ended.has(one.name))?.signal;
}
