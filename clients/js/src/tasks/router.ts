/** Runs the attempts of an application's tasks in a worker, and chooses their outcomes. */
import type { Client } from "../client.js";
import { Condition } from "../condition.js";
import type { Job, Settlement } from "../job.js";
import type { JobPolicy } from "../job-runner.js";
import { typeName } from "../options.js";
import type { JsonCall } from "../raw-call.js";
import { warnOnce } from "../reporting.js";
import { decodeArguments, InvalidArguments } from "./arguments.js";
import { OUTCOME, RunningJob, withOutcome } from "./context.js";
import type { Outcome } from "./context.js";
import { TASK_HEADER } from "./definition.js";
import type { Definition } from "./definition.js";
import { notifyParent, RESUME_TASK } from "./parent.js";
import { declareQueue } from "./queues.js";
import { CONFIRM_INTERVAL_S, scheduleOf } from "./schedules.js";
import type { ScheduleSync } from "./schedules.js";

const UNKNOWN_TASK_DELAY_MS = 5_000;

export class TaskRouter implements JobPolicy {
  constructor(
    readonly client: Client,
    readonly tasks: ReadonlyMap<string, Definition>,
    readonly subscriptions: readonly string[],
    readonly schedules: ScheduleSync,
  ) {}

  async prepare(call: JsonCall): Promise<void> {
    for (const name of this.subscriptions) await declareQueue(call, name);
  }

  async maintain(signal: AbortSignal, report: (error: unknown) => void): Promise<void> {
    while (!signal.aborted) {
      for (const failure of await this.schedules.synchronize(Date.now() / 1000)) if (!signal.aborted) report(failure);
      await new Condition().waitFor(() => false, CONFIRM_INTERVAL_S * 1000, signal);
    }
  }

  readonly handle = async (job: Job): Promise<unknown> => {
    const name = job.headers[TASK_HEADER];
    if (name === undefined) throw rejection("NotATask", `the message has no header ${TASK_HEADER}`);
    if (name === RESUME_TASK) return notifyParent(this.client, job, "resume");
    const task = this.tasks.get(name);
    if (!task?.run) throw await this.#postpone(job, `unknown task: ${name}`);
    const schedule = task.recurrence ? undefined : scheduleOf(job);
    if (schedule !== undefined) throw await this.#postpone(job, `unknown schedule: ${schedule}`);
    if (isLastAttempt(task, job.attempt - 1)) {
      const cause = "the worker of the last one has probably crashed";
      throw rejection("AttemptsExhausted", `all ${task.maxAttempts} attempts were used; ${cause}`);
    }
    const args = await decodeArguments(name, task.schema, job.text).catch((error: unknown) => {
      throw error instanceof InvalidArguments ? withOutcome(error, "permanent") : error;
    });
    const result = await task.run.call(undefined, args, new RunningJob(name, job));
    // Its work has not started.
    if (typeName(result).endsWith("Generator")) throw new TypeError("a task must not return a generator");
    // Python encodes the bytes in a task's result in the same way.
    const value = result instanceof Uint8Array ? result.toBase64() : result;
    // After a timeout, the attempt has already failed.
    if (job.stopReason !== "timeout") await notifyParent(this.client, job, "result", value);
    return value;
  };

  timeoutMs(job: Job): number | undefined {
    return this.#taskOf(job)?.timeoutMs;
  }

  settle(job: Job, error: unknown, reason: string): Settlement {
    const outcome = (error as { [OUTCOME]?: Outcome } | null | undefined)?.[OUTCOME];
    if (typeof outcome === "object") {
      return { verb: "nack", fields: { untried: true, delay_s: outcome.delayMs / 1000, reason: outcome.reason } };
    }
    const task = this.#taskOf(job);
    if (outcome === "permanent" || !task || isLastAttempt(task, job.attempt)) return { verb: "term", fields: { reason } };
    const delayMs = task.retryMs[Math.min(job.attempt, task.retryMs.length) - 1]!;
    return { verb: "nack", fields: { delay_s: (delayMs * (1 - Math.random() / 2)) / 1000, reason } };
  }

  #taskOf(job: Job): Definition | undefined {
    return this.tasks.get(job.headers[TASK_HEADER] ?? "");
  }

  async #postpone(job: Job, reason: string): Promise<Error> {
    await this.schedules.cancelIfRemoved(job);
    // The name in a header can be longer than a reason.
    reason = reason.slice(0, 256).toWellFormed();
    warnOnce(`leaving jobs in ${job.topic} for another worker: ${JSON.stringify(reason)}`);
    return withOutcome(new Error(reason), { delayMs: UNKNOWN_TASK_DELAY_MS, reason });
  }
}

function isLastAttempt({ maxAttempts }: Definition, attempt: number): boolean {
  return maxAttempts > 0 && attempt >= maxAttempts;
}

function rejection(name: string, message: string): Error {
  return withOutcome(Object.assign(new Error(message), { name }), "permanent");
}
