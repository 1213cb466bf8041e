/** Runs the attempts of an application's tasks in a worker, and chooses their outcomes. */
import type { Client } from "../client.js";
import { Condition } from "../condition.js";
import { SprawlError } from "../errors.js";
import type { Job, Lease, Settlement } from "../job.js";
import type { JobLink, JobPolicy } from "../job-runner.js";
import { typeName } from "../options.js";
import type { JsonCall } from "../raw-call.js";
import { warnOnce } from "../reporting.js";
import { JobStopped } from "../stopping.js";
import { decodeArguments, InvalidArguments } from "./arguments.js";
import { RunningJob } from "./context.js";
import { TASK_HEADER } from "./definition.js";
import type { Definition } from "./definition.js";
import { OUTCOME, withOutcome } from "./errors.js";
import type { Outcome } from "./errors.js";
import { declareQueue } from "./queues.js";
import type { Queues } from "./queues.js";
import { CONFIRM_INTERVAL_S, scheduleOf } from "./schedules.js";
import type { ScheduleSync } from "./schedules.js";
import { notifyParent, RESUME_TASK } from "./steps/children.js";
import { StepConnection } from "./steps/connection.js";
import { StepRun } from "./steps/run.js";

const UNKNOWN_TASK_DELAY_MS = 5_000;

export class TaskRouter implements JobPolicy {
  readonly #client: Client;
  readonly #connections = new Map<string, StepConnection>();
  /** A job that uses no steps has no run. */
  readonly #runs = new WeakMap<Job, StepRun>();

  constructor(
    readonly queues: Queues,
    readonly tasks: ReadonlyMap<string, Definition>,
    readonly subscriptions: readonly string[],
    readonly schedules: ScheduleSync,
  ) {
    this.#client = queues.getClient();
  }

  async prepare(call: JsonCall): Promise<void> {
    for (const name of this.subscriptions) await declareQueue(call, name);
  }

  async maintain(signal: AbortSignal, report: (error: unknown) => void): Promise<void> {
    while (!signal.aborted) {
      for (const failure of await this.schedules.synchronize(Date.now() / 1000)) if (!signal.aborted) report(failure);
      await new Condition().waitFor(() => false, CONFIRM_INTERVAL_S * 1000, signal);
    }
  }

  /** Resolves when the task ends, or when its job is suspended. The task's promise then stays pending. */
  handle(job: Job, { caller, lease, forget }: JobLink): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const onSuspended = (ackId: string) => {
        forget(ackId);
        resolve(undefined);
        lease.controller.abort(new JobStopped("the job is suspended"));
      };
      const getRun = () => {
        if (!this.#connections.has(job.topic)) this.#connections.set(job.topic, new StepConnection(caller, job.topic));
        if (!this.#runs.has(job)) this.#runs.set(job, new StepRun(job, lease, this.#connections.get(job.topic)!, onSuspended));
        return this.#runs.get(job)!;
      };
      this.#attempt(job, lease, getRun).then(resolve, reject);
    });
  }

  async #attempt(job: Job, lease: Lease, getRun: () => StepRun): Promise<unknown> {
    const name = job.headers[TASK_HEADER];
    if (name === undefined) throw rejection("NotATask", `the message has no header ${TASK_HEADER}`);
    if (name === RESUME_TASK) return notifyParent(this.#client, job, "resume", null);
    const task = this.tasks.get(name);
    if (!task?.run) throw await this.#postpone(job, `unknown task: ${name}`);
    const schedule = task.recurrence ? undefined : scheduleOf(job);
    if (schedule !== undefined) throw await this.#postpone(job, `unknown schedule: ${schedule}`);
    if (job.attempt > 1 && isLastAttempt(task, job.attempt)) await getRun().refresh().catch(ignoreMissingSteps);
    if (isLastAttempt(task, this.#attemptOf(job) - 1)) {
      const cause = "the worker of the last one has probably crashed";
      throw rejection("AttemptsExhausted", `all ${task.maxAttempts} attempts were used; ${cause}`);
    }
    const args = await decodeArguments(name, task.schema, job.text).catch((error: unknown) => {
      throw error instanceof InvalidArguments ? withOutcome(error, "permanent") : error;
    });
    const startedMs = performance.now();
    let result: unknown;
    try {
      result = await task.run.call(undefined, args, new RunningJob(name, job, getRun, this.queues));
    } catch (error) {
      await this.#runs.get(job)?.close().catch(() => {});
      throw error;
    }
    if (lease.wire.redelivered && !this.#runs.has(job)) {
      // The task has succeeded, so this must not use up its timeout.
      await getRun().discardEarlierOutput(task.timeoutMs && Math.max(0, startedMs + task.timeoutMs - performance.now()) / 2);
    }
    await this.#runs.get(job)?.close();
    // Its work has not started.
    if (typeName(result).endsWith("Generator")) throw new TypeError("a task must not return a generator");
    // Python encodes the bytes in a task's result in the same way.
    const value = result instanceof Uint8Array ? result.toBase64() : result;
    // The attempt may have timed out, or the task may have returned or rejected its message.
    if (!lease.hasEnded && !lease.isReleased && !lease.choice) await notifyParent(this.#client, job, "result", value);
    return value;
  }

  timeoutMs(job: Job): number | undefined {
    return this.#taskOf(job)?.timeoutMs;
  }

  settle(job: Job, error: unknown, reason: string): Settlement {
    const outcome = (error as { [OUTCOME]?: Outcome } | null | undefined)?.[OUTCOME];
    if (typeof outcome === "object") {
      return { verb: "nack", fields: { untried: true, delay_s: outcome.delayMs / 1000, reason: outcome.reason } };
    }
    const [task, attempt] = [this.#taskOf(job), this.#attemptOf(job)];
    if (outcome === "permanent" || (task && isLastAttempt(task, attempt))) return { verb: "term", fields: { reason } };
    // The built-in task follows the subscription's schedule.
    if (!task) return { verb: "nack", fields: { reason } };
    const delayMs = task.retryMs[Math.min(attempt, task.retryMs.length) - 1]!;
    return { verb: "nack", fields: { delay_s: (delayMs * (1 - Math.random() / 2)) / 1000, reason } };
  }

  /** Returns the number that `maxAttempts` limits. A new step makes it 1 again. */
  #attemptOf(job: Job): number {
    return this.#runs.get(job)?.attempt ?? job.attempt;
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

/** A cluster has no steps until its upgrade is finalized. */
function ignoreMissingSteps(error: unknown): void {
  if (!(error instanceof SprawlError && [404, 501].includes(error.status))) throw error;
}

function rejection(name: string, message: string): Error {
  return withOutcome(Object.assign(new Error(message), { name }), "permanent");
}
