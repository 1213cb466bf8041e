/** Lists the jobs and workers of a subscription, with the field names of the HTTP API. */
import type { Caller } from "./caller.js";
import { subscriptionPath } from "./subscriptions.js";
import { queryString } from "./urls.js";

/** A job that waits for a retry is `delayed`, with `attempts` above 0. */
export type JobState = "waiting" | "delayed" | "blocked" | "leased" | "dead_lettered" | "acknowledged" | "cancelled";

/** A job of a subscription, without its payload. Times are in RFC 3339 format. */
export interface JobInfo {
  id: string;
  /** The id of the job's original message. It differs from `id` for a redriven copy. */
  job_id?: string;
  topic: string;
  partition: number;
  offset: number;
  timestamp: string;
  key: string | null;
  state: JobState;
  /** Why the job is in this state. */
  reason: string;
  attempts: number;
  last_error: string | null;
  /** When the job is due, or its lease ends. */
  until: string | null;
  /** The id of the earlier message that holds the job's key. */
  blocked_by: string | null;
  leased_at: string | null;
  /** Whether the job was cancelled while it ran, and is still leased. */
  stopping?: boolean;
  /** The last value that its handler has passed to `job.progress`, and the time of that report. */
  progress?: unknown;
  progress_at?: string | null;
  /** The first 256 bytes of the payload, if it is text. */
  preview?: string;
  payload_bytes?: number;
  /** The id that its publisher chose, if any. */
  publisher_id?: string | null;
  /** The name of its task, if it is one. */
  task?: string | null;
  /** When the job finished. */
  ended?: string;
}

export interface WorkerInfo {
  /** Null for the leases whose worker is unknown, as after a failover. */
  name: string | null;
  address: string | null;
  state: "busy" | "idle" | "absent";
  last_seen: string | null;
  /** The number of leases, of which `messages` has the oldest. */
  leased: number;
  messages: { id: string; attempts: number; leased_at: string | null; lease_expires_at: string | null }[];
}

export interface WorkerList {
  workers: WorkerInfo[];
  /** False if a partition leader did not respond. */
  complete: boolean;
}

interface Page {
  messages: JobInfo[];
  next_page_token: string | null;
}

const PAGE_JOBS_MAX = 1_000;

export async function* listJobs(
  caller: Caller,
  name: string,
  filter: { state?: string; key?: string },
): AsyncIterable<JobInfo> {
  let token: string | undefined;
  do {
    const query = queryString({ ...filter, limit: PAGE_JOBS_MAX, page_token: token });
    const page = await caller.call<Page>("GET", `${subscriptionPath(name)}/messages?${query}`);
    yield* page.messages;
    token = page.next_page_token ?? undefined;
  } while (token);
}

export function listWorkers(caller: Caller, name: string): Promise<WorkerList> {
  return caller.call("GET", `${subscriptionPath(name)}/workers`);
}
