/** Pauses, resumes and runs schedules, with the field names of the HTTP API. */
import { segment } from "./caller.js";
import type { Caller } from "./caller.js";
import { randomHex } from "./message.js";

/** A schedule's state. Times are in RFC 3339 format. */
export interface ScheduleInfo {
  name: string;
  topic: string;
  paused: boolean;
  /** The next occurrence, or null while the schedule is paused. */
  next_at: string | null;
  last_at: string | null;
  published: number;
  skipped: number;
  /** Why the next occurrence is not published. */
  error: string | null;
}

/** The job that a manual run has published. */
export interface ScheduleRun {
  /** The job's idempotency key. */
  id: string;
  topic: string;
}

const schedulePath = (name: string): string => `/v1/schedules/${segment(name, "schedule name")}`;

export async function changeSchedule(caller: Caller, name: string, verb: "pause" | "resume"): Promise<ScheduleInfo> {
  return caller.call("POST", `${schedulePath(name)}:${verb}`, { isIdempotent: true });
}

export async function runSchedule(caller: Caller, name: string): Promise<ScheduleRun> {
  const headers = { "Idempotency-Key": randomHex(16) };
  return caller.call("POST", `${schedulePath(name)}:run`, { headers, isIdempotent: true });
}
