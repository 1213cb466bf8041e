/**
 * Runs child jobs as a job batch. Each child sends its result to the parent as a signal, before it is
 * acknowledged, and the final job sends the signal that wakes the parent. `sprawl/tasks/steps/children.py`
 * uses the same names and headers.
 */
import type { Client } from "../../client.js";
import { describeError, hasCode, SprawlError } from "../../errors.js";
import type { Job } from "../../job.js";
import type { BatchJob } from "../../job-batches.js";
import { randomHex } from "../../message.js";
import { JOB_ID_HEADER, taskHeaders } from "../definition.js";
import { ChildFailed, StepError } from "../errors.js";
import { ignoring } from "../queues.js";
import type { Queues } from "../queues.js";
import type { TaskCall } from "../task.js";
import type { StepRun } from "./run.js";

/** The built-in task of a job batch's final job. */
export const RESUME_TASK = "sprawl.resume";

const PARENT_HEADER = "sprawl-parent";
// A job batch that an operator cancels publishes no final job.
const POLL_S = 900;
// In these states, no member is pending. The final job can run before the state is `completed`.
const ENDED_STATES = ["publishing", "completed", "cancelled"];
const UNKNOWN_CAUSE = "it was cancelled, or has failed or expired";

/** The causes of failures, by the index of the child. */
type Causes = Record<number, string>;

/** Sends a child's result to its parent, if it has one. The final job of a job batch sends `resume`. */
export async function notifyParent(client: Client, job: Job, kind: "result" | "resume", value: unknown): Promise<void> {
  const fields = /^([\w.-]+) ([\w-]+) ([0-9a-f]{32}) (\d{1,5})$/.exec(job.headers[PARENT_HEADER] ?? "");
  const [, subscription, jobId, token, index] = fields ?? [];
  if (!jobId || (kind === "resume" && subscription !== job.topic)) return;
  const name = `sprawl.${kind}.${token}`;
  try {
    await client.signal(jobId, name, value, { subscription, id: kind === "resume" ? name : `${name}.${Number(index)}` });
  } catch (error) {
    const status = error instanceof SprawlError ? error.status : undefined;
    // The parent may have been cancelled or purged.
    if (status === 404 || status === 410 || hasCode(error, "job_finished")) return;
    if (!(error instanceof TypeError || error instanceof RangeError || status === 400 || status === 413)) throw error;
    throw new StepError(`cannot return the result to the parent job: ${describeError(error).message}`);
  }
}

/** The children of one call of `run` or `gather`. */
export class Children {
  readonly #run: StepRun;
  readonly #queues: Queues;
  readonly #name: string;
  readonly #calls: readonly TaskCall<unknown>[];
  #token = "";

  constructor(run: StepRun, queues: Queues, name: string, calls: readonly TaskCall<unknown>[]) {
    this.#run = run;
    this.#queues = queues;
    this.#name = name;
    this.#calls = calls;
  }

  /** Returns the result or the `ChildFailed` of each call, suspending the job until all have ended. */
  async gather(): Promise<unknown[]> {
    const [run, name] = [this.#run, this.#name];
    if (!this.#calls.length) return [];
    // Concurrent calls all submit their children before one of them suspends the job.
    const isNew = await run.running(() => this.#start());
    const done = await run.find("step", `${name}#done`);
    const failed = (await (done ? run.decode(done) : this.#finish(isNew))) as Causes;
    const outcomeOf = (index: number) =>
      index in failed
        ? new ChildFailed(`child ${index} of "${name}" has no result: ${failed[index]}`, index)
        : run.decode(this.#results.get(this.#resultId(index))!);
    return Promise.all(this.#calls.map((_, index) => outcomeOf(index)));
  }

  get #batchId(): string {
    return `${this.#run.job.jobId}.${this.#token}`;
  }

  get #results() {
    return this.#run.signals(`sprawl.result.${this.#token}`);
  }

  /** The indexes of the calls by queue. Each queue but the first has a nested job batch. */
  get #groups(): [string, number[]][] {
    return [...Map.groupBy(this.#calls.keys(), (index) => this.#calls[index]!.subscription)];
  }

  #resultId(index: number): string {
    return `sprawl.result.${this.#token}.${index}`;
  }

  /** Makes the job the parent of a job batch, and submits that. Returns false if an earlier run has done so. */
  async #start(): Promise<boolean> {
    const [run, name, count] = [this.#run, this.#name, this.#calls.length];
    const entry = await run.find("step", name);
    let stored: unknown;
    if (entry) stored = entry.job_batch && (await run.decode(entry));
    else {
      run.throwIfStopping();
      this.#token = randomHex(16);
      stored = await run.store({ kind: "step", name, job_batch: this.#batchId }, { token: this.#token, count }, "a step");
    }
    const { token, count: storedCount } = Object(stored) as { token: string; count: number };
    if (storedCount !== count) throw new StepError(`"${name}" has ${count} calls, unlike in an earlier run; compute them in a step`);
    this.#token = token;
    // An ended job batch is deleted after a day, so submitting it again would repeat it.
    if ((await run.find("step", `${name}#started`)) || this.#results.size) return false;
    await this.#submit();
    await run.store({ kind: "step", name: `${name}#started` }, null, "a step");
    return true;
  }

  async #submit(): Promise<void> {
    const { job } = this.#run;
    const parentHeader = (index: number) => ({ [PARENT_HEADER]: `${job.topic} ${job.jobId} ${this.#token} ${index}` });
    const toJob = async (index: number): Promise<BatchJob> => {
      const call = this.#calls[index]!;
      const { json, key = job.key, headers, idempotencyKey, delayMs, at, onDuplicate } = await call.toMessage();
      if (onDuplicate === "replace") throw new StepError("the option debounceMs does not apply to a child job");
      const allHeaders = { ...headers, [JOB_ID_HEADER]: idempotencyKey, ...parentHeader(index) };
      return { topic: call.subscription, json, key, headers: allHeaders, delayMs, at };
    };
    const toBatch = async ([subscription, indexes]: [string, number[]]) => {
      const jobs = await Promise.all(indexes.map(toJob));
      await this.#queues.open(subscription);
      return { subscription, jobs, onFailure: "continue" as const };
    };
    const [first, ...others] = await Promise.all(this.#groups.map(toBatch));
    const jobs = [...first!.jobs, ...others.map((batch, index) => ({ ...batch, id: `q${index + 1}` }))];
    const then = { topic: job.topic, json: {}, headers: { ...taskHeaders(RESUME_TASK, 0), ...parentHeader(0) } };
    try {
      await this.#queues.getClient().submitBatch(this.#batchId, { ...first!, jobs, then });
    } catch (error) {
      const isTooLarge = hasCode(error, "too_large") || (error instanceof SprawlError && error.status === 413);
      if (isTooLarge) throw new StepError(`cannot start the child jobs: ${describeError(error).message}`);
      // An earlier run has submitted it with other generated ids, or the job is cancelled.
      if (!hasCode(error, "job_batch_conflict")) throw error;
    }
  }

  /** Waits for the children, and stores which of them have failed. */
  async #finish(isNew: boolean): Promise<unknown> {
    const run = this.#run;
    let causes: Causes | undefined;
    for (let number = 0; this.#results.size < this.#calls.length; number++) {
      // Only a job batch's status proves its end.
      if ((number || !isNew) && (causes = await this.#findFailures())) {
        await run.refresh();
        break;
      }
      await run.wait({ name: `${this.#name}#wait${number || ""}`, signal: `sprawl.resume.${this.#token}`, poll_s: POLL_S });
    }
    const missing = this.#calls.keys().filter((index) => !this.#results.has(this.#resultId(index)));
    const failed = Object.fromEntries(missing.map((index) => [index, causes?.[index] ?? UNKNOWN_CAUSE]));
    return run.store({ kind: "step", name: `${this.#name}#done` }, failed, "the failures");
  }

  /** Returns the causes of the first failed children, or undefined if the job batch has not ended. */
  async #findFailures(): Promise<Causes | undefined> {
    const client = this.#queues.getClient();
    const status = await client.jobBatches().get(this.#batchId).catch(ignoring("job_batch_not_found"));
    // It has ended over a day ago.
    if (!status) return {};
    if (!ENDED_STATES.includes(status.state)) return undefined;
    const [groups, causes]: [[string, number[]][], Causes] = [this.#groups, {}];
    for (const { batch, index, state, job_id } of status.failures) {
      const [subscription, indexes] = groups[Number(batch.split("~q")[1] ?? 0)]!;
      const found = await client.status(job_id ?? "-", { subscription }).catch((error: unknown) => {
        if (!(error instanceof SprawlError && [403, 404, 410].includes(error.status))) throw error;
      });
      const text = found ? `: ${(found.error ?? found.reason).slice(0, 200).toWellFormed()}` : "";
      causes[indexes[index]!] = `job ${job_id} is ${state}${text}`;
    }
    return causes;
  }
}
