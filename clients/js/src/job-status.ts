/** Gets the status of a job and waits for its end or its result, with the field names of the HTTP API. */
import { OUTAGE_MS_MAX } from "./caller.js";
import type { Caller } from "./caller.js";
import { checkRange, hasCode, invalid, SprawlError } from "./errors.js";
import type { JobBatchStatus } from "./job-batches.js";
import { UNPUBLISHED_CODES } from "./job-waiter.js";
import type { JobWaiter, Wait } from "./job-waiter.js";
import type { Receipt } from "./publisher.js";
import { decodeResult } from "./replies.js";
import { queryString } from "./urls.js";

/** A record of a job's history. Times are in RFC 3339 format. */
export interface Attempt {
  /** Starts again at 1 after a redrive. */
  attempt: number;
  /** `expired` is a lease that timed out. `dead` and `cancelled` follow the record of the last attempt. */
  outcome: "acknowledged" | "failed" | "expired" | "dead" | "cancelled";
  redriven: boolean;
  worker: string | null;
  started: string | null;
  ended: string;
  error: string | null;
}

/** The state of a job in one subscription. */
export interface Delivery {
  /** Such as `waiting`, `leased`, `acknowledged`, `cancelled` or `dead_lettered`. */
  state: string;
  /** Why the job is in this state. */
  reason: string;
  attempts: number | null;
  /** When the job is due, or its lease ends. */
  until: string | null;
  /** When the running attempt began. */
  leased_at: string | null;
  blocked_by: string | null;
  dead_letter: string | null;
  redriven: boolean;
  /** Whether the job was cancelled, and its handler is still running. */
  stopping: boolean;
  progress: unknown;
  progress_at: string | null;
  /** The attempts that have ended, oldest first. */
  history: Attempt[];
}

export interface JobStatus extends Delivery {
  id: string;
  /** The id that its publisher chose. */
  publisher_id: string | null;
  /** The name of its task, if it is one. */
  task?: string | null;
  /** Null for a job batch that has not published a final job. */
  topic: string | null;
  key: string | null;
  published: string;
  /** Null if no subscription reads the topic, or the caller may not see it. */
  subscription: string | null;
  /** Whether the job will not run again without a redrive or a seek. */
  final: boolean;
  has_history: boolean;
  /** Whether the caller may not see the result, errors, workers and progress. */
  redacted: boolean;
  /** The error of the last failed attempt, unless the job was acknowledged. */
  error: string | null;
  /** The result as it is stored. `Client.result` decodes and decrypts it. */
  result: unknown;
  /** For the id of a job batch, its progress. The other fields then describe its final job. */
  batch: JobBatchStatus | null;
  /** The first page of its steps, waits and signals, if it has any. `Client.wait` omits it. */
  timeline?: TimelinePage;
}

/** An event in a job's life. A `wait` ends with a `received` or an `elapsed` entry of the same name. */
export interface TimelineEntry {
  sequence: number;
  kind: "step" | "cursor" | "wait" | "received" | "elapsed" | "signal";
  name: string;
  at: string;
  attempt?: number;
  /** The decoded value, if values were requested. A stored error becomes a `SprawlError`. */
  value?: unknown;
  /** The signal that a wait expects, or has received. */
  signal?: string;
  /** When a wait times out. */
  until?: string;
  /** The id of the job batch that has a step's children. */
  job_batch?: string;
  /** The id of a signal. */
  id?: string;
}

/** Up to 1,000 entries, oldest first. `next_after` is null unless the job has more. */
export interface TimelinePage {
  entries: TimelineEntry[];
  next_after: number | null;
}

/** A message's state in each subscription of its topic, and where it is stored. */
export interface Explanation {
  id: string;
  publisher_id: string | null;
  task?: string | null;
  topic: string;
  timestamp: string;
  tier: "memory" | "disk" | "cloud" | "removed";
  expires: string | null;
  subscriptions: (Delivery & { subscription: string })[];
}

export interface JobScope {
  /** For `status`, `wait` and `result`, needed only if several subscriptions deliver the job. */
  subscription?: string;
  /** Match the id only in this topic. */
  topic?: string;
}

export interface WaitOptions extends JobScope {
  /** The time to wait, including the job's retries. The default is the client's `timeoutMs`. */
  timeoutMs?: number;
  /** Ends the wait, which rejects with the signal's reason. The job continues. */
  signal?: AbortSignal;
  /** Wait for a job that does not exist yet. The default is true for an id that the outbox has generated. */
  waitForPublish?: boolean;
}

export const WAIT_OPTIONS = ["subscription", "topic", "timeoutMs", "signal", "waitForPublish"];

// A timeout asks for the job's state, to explain itself. Thousands of waits can time out together.
const LOOKUPS_MAX = 4;
const LOOKUP_TIMEOUT_MS = 500;
const POLL_S = 10;
const UNPUBLISHED_POLL_MS = 250;

type Waiter = JobWaiter<JobStatus>;

/** Returns the path of an action on a job. Because the action follows it, even the id `..` is no dot segment. */
export function jobPath(job: Receipt | string, action: string): string {
  return `/v1/messages/${encodeURIComponent(idOf(job))}:${action}`;
}

function idOf(job: Receipt | string): string {
  const id = typeof job === "object" && job ? job.id : job;
  if (typeof id !== "string" || !id || !id.isWellFormed()) throw invalid(`invalid job id ${JSON.stringify(id)}`);
  return id;
}

export function explainMessage(caller: Caller, job: Receipt | string, scope: JobScope): Promise<Explanation> {
  return caller.call("GET", jobPath(job, `explain?${queryString({ ...scope })}`));
}

export function getStatus(caller: Caller, job: Receipt | string, scope: JobScope, timeoutMs?: number): Promise<JobStatus> {
  return caller.call("GET", statusPath(job, scope), { timeoutMs });
}

export async function waitForEnd(waiter: Waiter, job: Receipt | string, options: WaitOptions): Promise<JobStatus> {
  const found = await waitForStatus(waiter, job, options, "has not finished");
  if (!found.final && !isJobBatch(found)) throw noHistoryError(found);
  return found;
}

export async function waitForResult(waiter: Waiter, job: Receipt | string, options: WaitOptions): Promise<unknown> {
  const found = await waitForStatus(waiter, job, options, "has no result");
  const { id, state } = found;
  if (isJobBatch(found) && state === "unknown") {
    const detail = `job batch ${id} has no result: ${found.reason}`;
    throw new SprawlError({ code: "message_not_found", status: 404, detail });
  }
  if (found.batch?.state === "held" || (found.final && state !== "acknowledged")) {
    const detail = `job ${id} is ${state}: ${found.error ?? found.reason}`;
    throw new SprawlError({ code: "handler_failed", detail, id, state, error_message: found.error ?? undefined });
  }
  if (isJobBatch(found)) return null;
  if (!found.result) throw noResultError(found, typeof job === "object" && !job.idempotencyKey);
  try {
    return await decodeResult(waiter.caller, found.result);
  } catch (error) {
    throw hasCode(error, "handler_failed") ? new SprawlError({ ...error.problem, id, state }) : error;
  }
}

/** Returns the job's status once it is final or cannot be waited for. */
async function waitForStatus(waiter: Waiter, job: Receipt | string, options: WaitOptions, complaint: string) {
  const { timeoutMs = waiter.caller.timeoutMs, signal } = options;
  const item = describeJob(job, options);
  const awaitsPublish = options.waitForPublish ?? item.id.startsWith("outbox-");
  checkRange("timeoutMs", timeoutMs, 1);
  signal?.throwIfAborted();
  const { promise, resolve, reject } = Promise.withResolvers<JobStatus | void>();
  let polling: AbortController | undefined;
  const onError = (error: unknown) => {
    if (!hasCode(error, "not_found")) return reject(error);
    polling = new AbortController();
    pollStatus(waiter.caller, job, options, awaitsPublish, polling.signal).then(resolve, reject);
  };
  const wait: Wait<JobStatus> = { job: JSON.stringify(item), awaitsPublish, resolve, reject: onError };
  const [timer, abort] = [setTimeout(resolve, timeoutMs), () => resolve()];
  signal?.addEventListener("abort", abort);
  waiter.add(wait);
  try {
    const found = await promise;
    if (found) return found;
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
    waiter.withdraw(wait);
    polling?.abort();
  }
  signal?.throwIfAborted();
  const last = await tryStatus(waiter, job, options);
  if (last?.final && !lacksAckRecord(last)) return last;
  const cause = last?.final ? "its history has no record of its acknowledgement" : last?.reason;
  let detail = `job ${item.id} ${complaint} after ${timeoutMs} ms${cause ? `: ${cause}` : ""}`;
  const { lastError } = wait;
  const wasUnpublished = lastError && UNPUBLISHED_CODES.includes(lastError.code);
  if (wasUnpublished && !last) detail += ": it may not be published yet; check its transaction and the outbox relay";
  if (lastError && !wasUnpublished) detail += `; the last failed request got ${lastError.code}: ${lastError.message}`;
  const problem = { code: "timeout", detail, retryable: true, id: last?.id ?? item.id, state: last?.state };
  throw new SprawlError(problem, lastError && { cause: lastError });
}

/** Waits on a connection of its own, because version 0.7.0 has no shared waits. */
async function pollStatus(caller: Caller, job: Receipt | string, scope: JobScope, awaitsPublish: boolean, signal: AbortSignal) {
  const poll = (waitS: number) => {
    const options = { waitMs: waitS * 1000, timeoutMs: OUTAGE_MS_MAX, signal };
    return caller.call<JobStatus>("GET", statusPath(job, scope, Math.ceil(waitS)), options);
  };
  for (;;) {
    try {
      const found = await caller.longPoll(POLL_S, poll, signal);
      if (!canWait(found)) return found;
    } catch (error) {
      // The next request continues the search.
      if (hasCode(error, "search_limit_exceeded")) continue;
      if (!awaitsPublish || !UNPUBLISHED_CODES.some((code) => hasCode(error, code))) throw error;
      await caller.sleep(UNPUBLISHED_POLL_MS, signal);
    }
  }
}

async function tryStatus(waiter: Waiter, job: Receipt | string, scope: JobScope): Promise<JobStatus | void> {
  if (waiter.lookupsCount >= LOOKUPS_MAX) return;
  waiter.lookupsCount++;
  const found = await getStatus(waiter.caller, job, scope, LOOKUP_TIMEOUT_MS).catch(() => {});
  waiter.lookupsCount--;
  return found;
}

/** Returns whether a status describes a job batch without a final job. */
function isJobBatch(found: JobStatus): boolean {
  return !!found.batch && found.topic === null;
}

/** Returns whether a later status can be the job's last one, and this one is not. */
function canWait(found: JobStatus): boolean {
  if (isJobBatch(found)) return !(found.final || found.state === "unknown" || found.batch?.state === "held");
  if (!found.has_history) return found.subscription === null && found.state === "waiting";
  return !found.final || (lacksAckRecord(found) && !found.redacted);
}

/** Returns whether the record of the job's ack, which has its result, is yet to be stored or is lost. */
function lacksAckRecord({ state, has_history, history }: JobStatus): boolean {
  return state === "acknowledged" && has_history && history.at(-1)?.outcome !== "acknowledged";
}

function noHistoryError({ id }: JobStatus): SprawlError {
  const detail = `the subscription of job ${id} keeps no results; turn on its setting history`;
  return new SprawlError({ code: "subscription_conflict", status: 409, detail });
}

function noResultError(found: JobStatus, lacksKey: boolean): SprawlError {
  const { id, state } = found;
  if (!found.has_history) return noHistoryError(found);
  if (found.redacted) {
    const advice = lacksKey
      ? "this receipt has no idempotency key, so publish such jobs with an id"
      : "its publisher can pass the receipt or the idempotency key instead of this id";
    const detail = `the result of job ${id} needs the right to consume its subscription; ${advice}`;
    return new SprawlError({ code: "forbidden", status: 403, detail });
  }
  const detail = `job ${id} was acknowledged, but its worker stored no result; turn on the worker's storeResults, or use wait`;
  return new SprawlError({ code: "result_not_stored", detail, id, state });
}

function statusPath(job: Receipt | string, scope: JobScope, waitS?: number): string {
  const { id, ...query } = describeJob(job, scope);
  return jobPath(id, `status?${queryString({ ...query, wait_s: waitS })}`);
}

/** Returns the fields that name a job in a request. */
export function describeJob(job: Receipt | string, { subscription, topic }: JobScope) {
  return { id: idOf(job), subscription, topic, idempotency_key: typeof job === "object" ? job.idempotencyKey : undefined };
}
