/** Sends signals to a job, and reads its timeline and its output. */
import { OUTAGE_MS_MAX } from "./caller.js";
import type { Caller } from "./caller.js";
import { Condition } from "./condition.js";
import { checkRange, hasCode } from "./errors.js";
import { describeJob, jobPath } from "./job-status.js";
import type { JobScope, TimelineEntry, TimelinePage } from "./job-status.js";
import { UNPUBLISHED_CODES } from "./job-waiter.js";
import { randomHex } from "./message.js";
import type { Reply } from "./message.js";
import type { Receipt } from "./publisher.js";
import { decodeResult, resultReply } from "./replies.js";
import { queryString } from "./urls.js";

export interface SignalOptions extends JobScope {
  /** A job stores one signal with each id. The default is a new one for each call. */
  id?: string;
}

export interface SignalReceipt {
  /** The broker's id of the job. */
  job_id: string;
  /** Whether the job already had a signal with the given id. */
  duplicate: boolean;
}

export interface OutputOptions extends JobScope {
  /** Continue after the event with this id. */
  after?: number;
  /** Ends the iteration, which throws the signal's reason. The job continues. */
  signal?: AbortSignal;
  /** Wait for a job that does not exist yet. The default is true for an id that the outbox has generated. */
  waitForPublish?: boolean;
}

/** One write, the ids of earlier writes that a new attempt will repeat, or the job's final state. */
export type OutputEvent<T = unknown> =
  | { kind: "output"; id: number; value: T }
  | { kind: "discard"; id: number; discarded: number[] }
  | { kind: "end"; state: string };

export interface OutputUrlOptions extends JobScope {
  /** The time for which the URL can connect and reconnect. The default is an hour, and the limit a week. */
  ttlMs?: number;
  /** Accept a job that does not exist yet. The default is true for an id that the outbox has generated. */
  waitForPublish?: boolean;
}

interface ServerEvent {
  id: string;
  event?: string;
  data: string;
}

// The node ends each response after this time, so the usual timeouts detect a lost connection.
const STREAM_S = 20;
const PAUSE_MS = 250;
const HOUR_MS = 3_600_000;

export async function sendSignal(caller: Caller, job: Receipt | string, name: string, value: unknown, options: SignalOptions) {
  const { id, ...scope } = describeJob(job, options);
  const body = { ...scope, name, id: options.id ?? randomHex(16), value: await resultReply(caller, value, true, "signal") };
  const receipt = await caller.call<SignalReceipt>("POST", jobPath(id, "signal"), { body });
  // Only a retry of this call can have had a generated id.
  return options.id === undefined ? { ...receipt, duplicate: false } : receipt;
}

export async function readTimeline(caller: Caller, job: Receipt | string, options: JobScope & { values?: boolean }) {
  const { id, ...scope } = describeJob(job, options);
  const entries: TimelineEntry[] = [];
  for (let after: number | null = 0; after !== null; ) {
    const query = queryString({ ...scope, after, values: String(options.values ?? false) });
    const page: TimelinePage = await caller.call("GET", jobPath(id, `timeline?${query}`));
    for (const entry of page.entries) {
      entries.push(entry.value ? { ...entry, value: await decodeValue(caller, entry.value) } : entry);
    }
    after = page.next_after;
  }
  return entries;
}

export async function* followOutput(caller: Caller, job: Receipt | string, options: OutputOptions): AsyncGenerator<OutputEvent> {
  const [stop, changed] = [new AbortController(), new Condition()];
  const signal = AbortSignal.any([stop.signal, ...(options.signal ? [options.signal] : [])]);
  // The limit of a job's output bounds this queue.
  const queue: ServerEvent[] = [];
  let hasFailed = false;
  const reading = readEvents(caller, job, { ...options, signal }, (event) => {
    queue.push(event);
    changed.notify();
  });
  reading.catch(() => {
    hasFailed = true;
    changed.notify();
  });
  try {
    for (;;) {
      await changed.waitFor(() => queue.length > 0 || hasFailed);
      if (!queue.length) return await reading;
      for (const { id, event, data } of queue.splice(0)) {
        signal.throwIfAborted();
        const fields = JSON.parse(data) as Reply & { state: string; ids: number[] };
        if (event === "end") return yield { kind: "end", state: fields.state };
        if (event === "discard") yield { kind: "discard", id: Number(id), discarded: fields.ids };
        if (event === undefined) yield { kind: "output", id: Number(id), value: await decodeValue(caller, fields) };
      }
    }
  } finally {
    stop.abort();
  }
}

export async function createOutputUrl(caller: Caller, job: Receipt | string, options: OutputUrlOptions) {
  const { ttlMs = HOUR_MS, waitForPublish } = options;
  checkRange("ttlMs", ttlMs, 1);
  const body = { job: { ...describeJob(job, options), wait_for_publish: waitForPublish }, ttl_s: Math.ceil(ttlMs / 1000) };
  const { path } = await caller.call<{ path: string }>("POST", "/v1/tickets", { body });
  return caller.nodes.preferredUrl + path;
}

/** Passes on each complete event once, across several responses, until the job ends. */
async function readEvents(caller: Caller, job: Receipt | string, options: OutputOptions, onEvent: (event: ServerEvent) => void) {
  const { id, ...scope } = describeJob(job, options);
  const { signal, waitForPublish = id.startsWith("outbox-") } = options;
  let lastId = String(options.after ?? 0);
  const attempt = (waitS: number, url: string, leftMs: number) => {
    let partial = "";
    const onText = (text: string) => {
      const blocks = (partial + text).split("\n\n");
      partial = blocks.pop()!;
      for (const block of blocks) {
        const lines = block.split("\n").map((line) => line.split(/: (.*)/s, 2));
        const event = Object.fromEntries(lines) as ServerEvent;
        if (event.data === undefined) continue;
        lastId = event.id;
        onEvent(event);
      }
    };
    const path = jobPath(id, `output?${queryString({ ...scope, wait_s: Math.max(1, Math.ceil(waitS)) })}`);
    const headers = { "Last-Event-ID": lastId };
    return caller.send<void>("GET", url + path, undefined, leftMs, { headers, waitMs: waitS * 1000, signal, onText });
  };
  const poll = (waitS: number) => caller.retry((url, leftMs) => attempt(waitS, url, leftMs), { timeoutMs: OUTAGE_MS_MAX, signal });
  for (;;) {
    try {
      await caller.longPoll(STREAM_S, poll, signal);
    } catch (error) {
      if (!waitForPublish || !UNPUBLISHED_CODES.some((code) => hasCode(error, code))) throw error;
    }
    if (lastId === "end") return;
    await caller.sleep(PAUSE_MS, signal);
  }
}

/** Decodes a value. A stored error is returned, so that it does not hide the other values. */
async function decodeValue(caller: Caller, value: Reply): Promise<unknown> {
  try {
    return await decodeResult(caller, value);
  } catch (error) {
    if (hasCode(error, "handler_failed")) return error;
    throw error;
  }
}
