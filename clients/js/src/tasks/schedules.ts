/**
 * Keeps the cluster's schedules `APP.TASK` equal to those in the code of the running workers. Workers confirm
 * theirs in a header, and delete those that stay unconfirmed. `sprawl/tasks/schedules.py` has the same protocol.
 */
import type { Client } from "../client.js";
import { describeError, hasCode, SprawlError } from "../errors.js";
import type { Job } from "../job.js";
import { warnOnce } from "../reporting.js";
import { sha256 } from "../sha256.js";
import { queryString } from "../urls.js";
import { taskHeaders } from "./definition.js";
import type { Definition } from "./definition.js";
import { ignoring } from "./queues.js";
import type { Queues } from "./queues.js";

/** Has the Unix time of the last confirmation and a hash of the definition, separated by a space. */
const CONFIRMED_HEADER = "sprawl-schedule-confirmed";
export const CONFIRM_INTERVAL_S = 60;
const UNCONFIRMED_S_MAX = 300;

interface Schedule {
  headers?: Record<string, string>;
}

export class ScheduleSync {
  readonly #client: Client;
  readonly #prefix: string;
  readonly #wanted = new Map<string, Schedule>();
  /** The schedules that have not been in effect since this worker started. It overwrites them at once. */
  readonly #unapplied: Set<string>;

  constructor(queues: Queues, tasks: Iterable<Definition>) {
    this.#client = queues.getClient();
    this.#prefix = `${queues.appName}.`;
    for (const { name, queue, priority, recurrence } of tasks) {
      const schedule = { topic: queues.subscriptionOf(queue), json: {}, headers: taskHeaders(name, priority), ...recurrence };
      if (recurrence) this.#wanted.set(this.#prefix + name, schedule);
    }
    this.#unapplied = new Set(this.#wanted.keys());
  }

  /** Writes this worker's schedules, and deletes the unconfirmed ones. Returns the failures. */
  async synchronize(nowS: number): Promise<SprawlError[]> {
    const failures: SprawlError[] = [];
    const failed = (action: string) => (cause: unknown) => {
      const problem = cause instanceof SprawlError ? cause.problem : {};
      failures.push(new SprawlError({ ...problem, detail: `cannot ${action}: ${describeError(cause).message}` }, { cause }));
    };
    // A worker that may not list schedules cannot have written any.
    const stored = await this.#listNames().catch(ignoring("forbidden")).catch(failed(`list the schedules ${this.#prefix}*`));
    for (const name of new Set([...this.#wanted.keys(), ...(stored ?? [])])) {
      await this.#synchronizeOne(name, nowS).catch(failed(`update the schedule ${name}`));
    }
    return failures;
  }

  /** Cancels a job that this worker cannot run, if its schedule has been deleted. */
  async cancelIfRemoved(job: Job): Promise<void> {
    const name = scheduleOf(job);
    if (name === undefined) return;
    const isRemoved = await this.#call("GET", name).then(() => false, (error) => hasCode(error, "schedule_not_found"));
    // After a failure, the job is delivered again.
    if (isRemoved) await this.#client.cancel(job.id, { subscription: job.topic }).catch(() => {});
  }

  async #listNames(): Promise<string[]> {
    type Page = { schedules: { name: string }[]; next_page_token: string | null };
    const names: string[] = [];
    for (let page_token: string | undefined; ; ) {
      const page = await this.#client.call<Page>("GET", `/v1/schedules?${queryString({ prefix: this.#prefix, page_token })}`);
      names.push(...page.schedules.map(({ name }) => name));
      if (!page.next_page_token) return names;
      page_token = page.next_page_token;
    }
  }

  async #synchronizeOne(name: string, nowS: number): Promise<void> {
    const wanted = this.#wanted.get(name);
    const stored = await this.#call("GET", name).catch(ignoring("schedule_not_found"));
    const [, confirmedS, storedDigest] = /^(\d+) (.*)$/.exec(stored?.headers?.[CONFIRMED_HEADER] ?? "") ?? [];
    const ageS = nowS - Number(confirmedS ?? 0);
    if (stored && confirmedS === undefined) {
      if (wanted) warnOnce(`keeping the schedule ${name}, which was not written by a worker`);
    } else if (wanted) {
      const digest = sha256(new TextEncoder().encode(JSON.stringify(wanted))).toHex().slice(0, 16);
      const isDue = digest === storedDigest ? ageS >= CONFIRM_INTERVAL_S : ageS >= UNCONFIRMED_S_MAX || this.#unapplied.has(name);
      const headers = { ...wanted.headers, [CONFIRMED_HEADER]: `${Math.round(nowS)} ${digest}` };
      if (isDue) await this.#call("PUT", name, { ...wanted, headers });
    } else if (stored && ageS >= UNCONFIRMED_S_MAX) {
      warnOnce(`deleting the schedule ${name}, which no worker has in its code`);
      await this.#call("DELETE", name).catch(ignoring("schedule_not_found"));
    }
    this.#unapplied.delete(name);
  }

  #call(method: string, name: string, body?: object): Promise<Schedule> {
    return this.#client.call(method, `/v1/schedules/${encodeURIComponent(name)}`, body);
  }
}

/** Returns the name of the task schedule that has published a job, unless it was redriven. */
export function scheduleOf(job: Job): string | undefined {
  const { headers } = job;
  return CONFIRMED_HEADER in headers && job.jobId === job.id ? headers["schedule-name"] : undefined;
}
