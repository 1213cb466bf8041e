/** Gets the status of a job and waits for its result, with the field names of the HTTP API. */
import { OUTAGE_MS_MAX, segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { SprawlError } from "./errors.js";
import type { JobBatchStatus } from "./job-batches.js";
import type { Reply } from "./message.js";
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
}

/** A message's state in each subscription of its topic, and where it is stored. */
export interface Explanation {
  id: string;
  publisher_id: string | null;
  topic: string;
  timestamp: string;
  tier: "memory" | "disk" | "cloud" | "removed";
  expires: string | null;
  subscriptions: (Delivery & { subscription: string })[];
}

export interface JobScope {
  /** For `status` and `result`, needed only if several subscriptions deliver the job. */
  subscription?: string;
  /** Match the id only in this topic. */
  topic?: string;
}

/** A node also finds out only this often that a job was skipped or has expired. */
const POLL_S = 10;

export function explainMessage(caller: Caller, id: string, scope: JobScope): Promise<Explanation> {
  return caller.call("GET", `/v1/messages/${segment(id, "message id")}:explain?${queryString({ ...scope })}`);
}

export function getStatus(caller: Caller, job: Receipt | string, scope: JobScope): Promise<JobStatus> {
  return caller.call("GET", statusPath(job, scope, 0));
}

export async function waitForResult(
  caller: Caller,
  job: Receipt | string,
  scope: JobScope,
  timeoutMs: number,
): Promise<unknown> {
  const signal = AbortSignal.timeout(Math.ceil(timeoutMs));
  const poll = (waitS: number) => {
    const options = { waitMs: waitS * 1000, timeoutMs: OUTAGE_MS_MAX, signal };
    return caller.call<JobStatus>("GET", statusPath(job, scope, Math.ceil(waitS)), options);
  };
  let found: JobStatus | undefined;
  try {
    while (!found || !hasResult(found)) {
      try {
        found = await caller.longPoll(Math.ceil(Math.min(timeoutMs / 2000, POLL_S)), poll, signal);
      } catch (error) {
        // The next request continues the search.
        if (!(error instanceof SprawlError && error.code === "search_limit_exceeded")) throw error;
      }
    }
  } catch (error) {
    if (error !== signal.reason) throw error;
    const id = found?.id ?? (typeof job === "string" ? job : job.id);
    const cause = found?.final ? "it was acknowledged, but its history has no record of that" : found?.reason;
    const detail = `job ${id} has no result after ${timeoutMs} ms${cause ? `: ${cause}` : ""}`;
    throw new SprawlError({ code: "timeout", detail, retryable: true, id, state: found?.state });
  }
  return found.result === null ? null : decodeResult(caller, found.result as Reply);
}

/** Returns whether the job's result is known, and throws if it never will be. */
function hasResult(found: JobStatus): boolean {
  const { id, state } = found;
  if (found.batch && found.topic === null && state === "unknown") {
    const detail = `job batch ${id} has no result: ${found.reason}`;
    throw new SprawlError({ code: "message_not_found", status: 404, detail });
  }
  if (found.batch?.state === "held" || (found.final && state !== "acknowledged")) {
    const detail = `job ${id} is ${state}: ${found.error ?? found.reason}`;
    throw new SprawlError({ code: "handler_failed", detail, id, state, error_message: found.error ?? undefined });
  }
  if (found.batch && found.topic === null) return found.final;
  if (!found.has_history && (found.subscription !== null || state !== "waiting")) {
    const detail = `the subscription of job ${id} keeps no results; turn on its setting history`;
    throw new SprawlError({ code: "subscription_conflict", status: 409, detail });
  }
  if (found.redacted && found.has_history) {
    const advice = "its publisher can pass the receipt or the idempotency key instead of this id";
    const detail = `the result of job ${id} needs the right to consume its subscription; ${advice}`;
    throw new SprawlError({ code: "forbidden", status: 403, detail });
  }
  return found.final && found.history.at(-1)?.outcome === "acknowledged";
}

function statusPath(job: Receipt | string, scope: JobScope, waitS: number): string {
  const [id, key] = typeof job === "object" ? [job.id, job.idempotencyKey] : [job];
  const query = queryString({ ...scope, idempotency_key: key, wait_s: waitS });
  return `/v1/messages/${segment(id, "job id")}:status?${query}`;
}
