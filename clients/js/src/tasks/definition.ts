/** Validates the options of a task, and applies their defaults. */
import { checkRange, invalid } from "../errors.js";
import { DELAY_S_MAX } from "../limits.js";
import { checkOptions } from "../options.js";
import type { Schema } from "./arguments.js";
import type { RunningJob } from "./context.js";

export const TASK_HEADER = "sprawl-task";
/** Has the id of a job that has no idempotency key, such as a child. */
export const JOB_ID_HEADER = "sprawl-job-id";
export const DEFAULT_QUEUE = "default";

/** The options that the enqueuing side uses. */
export interface DeclareOptions {
  /** The name in its messages. */
  name: string;
  /** The default is `default`. */
  queue?: string;
  /** From 0, which is the default and runs first, to 9. */
  priority?: number;
}

export interface TaskOptions extends DeclareOptions {
  /** Attempts before a job becomes a dead letter; 0 is unlimited. The default is 10. */
  maxAttempts?: number;
  /**
   * The delay after each failure; the last value repeats. Each delay is shortened at random by up to half.
   * The default is 1, 5, 30 and 120 seconds.
   */
  retryMs?: readonly number[];
  /** Time after which an attempt fails. A function that ignores `job.signal` can overlap the next attempt. */
  timeoutMs?: number;
  /** Also run it at these times, such as `0 9 * * MON-FRI`, without arguments. */
  cron?: string;
  /** The IANA time zone of `cron`. The default is UTC. */
  timezone?: string;
  /** A fixed interval of whole seconds, instead of `cron`. */
  everyMs?: number;
}

export type TaskFunction<Args, Returned> = (args: Args, job: RunningJob) => Returned;

export interface Definition extends Required<Pick<TaskOptions, "name" | "queue" | "priority" | "maxAttempts" | "retryMs">> {
  timeoutMs: number | undefined;
  schema: Schema | undefined;
  /** The timing fields of its schedule, as the HTTP API names them. */
  recurrence: object | undefined;
  /** Undefined if another program runs the task. */
  run: TaskFunction<unknown, unknown> | undefined;
}

const DECLARE_OPTIONS = ["name", "queue", "priority", "schema"];
const TASK_OPTIONS = [...DECLARE_OPTIONS, "maxAttempts", "retryMs", "timeoutMs", "cron", "timezone", "everyMs"];

export function defineTask(given: string | (TaskOptions & { schema?: Schema }), run?: Definition["run"]): Definition {
  const options = typeof given === "string" ? { name: given } : given;
  checkOptions(run ? "task" : "declare", options, run ? TASK_OPTIONS : DECLARE_OPTIONS);
  const { name, queue = DEFAULT_QUEUE, priority = 0, maxAttempts = 10, timeoutMs, schema } = options;
  const { retryMs = [1_000, 5_000, 30_000, 120_000] } = options;
  if (typeof name !== "string" || !/^[\p{L}\p{N}_.:-]{1,128}$/u.test(name)) {
    throw invalid(`task name ${JSON.stringify(name)} must be 1 to 128 letters, digits, "_", "-", "." and ":"`);
  }
  if (!Number.isInteger(maxAttempts) || maxAttempts < 0) {
    throw invalid(`maxAttempts must be an integer of at least 0, not ${maxAttempts}`);
  }
  if (!Array.isArray(retryMs) || !retryMs.length) throw invalid(`retryMs must be an array of delays, not ${retryMs}`);
  if (schema !== undefined && typeof schema?.["~standard"]?.validate !== "function") {
    throw new TypeError("schema must implement Standard Schema, as the schemas of Zod and Valibot do");
  }
  return {
    name,
    queue: checkName("queue", queue),
    priority: checkPriority(priority),
    maxAttempts,
    retryMs: retryMs.map((delayMs) => checkRange("each of retryMs", delayMs, 0, DELAY_S_MAX * 1000)),
    timeoutMs: timeoutMs === undefined ? undefined : checkRange("timeoutMs", timeoutMs, 1),
    schema,
    recurrence: parseRecurrence(options),
    run,
  };
}

function parseRecurrence({ name, cron, timezone, everyMs }: TaskOptions): object | undefined {
  if (cron === undefined && timezone !== undefined) throw invalid("the option timezone needs the option cron");
  if (cron === undefined && everyMs === undefined) return undefined;
  if (cron !== undefined && everyMs !== undefined) throw invalid("give either cron or everyMs, not both");
  if (!/^[\w-]+(\.[\w-]+)*$/.test(name)) throw invalid(`the name "${name}" of a scheduled task must be ASCII, without ":"`);
  if (everyMs === undefined) return { cron, timezone };
  if (!(everyMs > 0 && everyMs % 1000 === 0)) throw invalid(`everyMs must be a positive multiple of 1000, not ${everyMs}`);
  return { every_s: everyMs / 1000 };
}

/** Validates the name of an application or a queue. Without dots, two applications cannot name the same topic. */
export function checkName(noun: string, name: string): string {
  if (typeof name === "string" && /^[\w-]{1,100}$/.test(name)) return name;
  throw invalid(`${noun} name ${JSON.stringify(name)} must be 1 to 100 letters, digits, "_" and "-"`);
}

/** Rejects a priority that a node would treat as the highest one. */
export function checkPriority(priority: number): number {
  if (Number.isInteger(priority) && priority >= 0 && priority <= 9) return priority;
  throw invalid(`priority must be from 0 (first) to 9 (last), not ${priority}`);
}

export function taskHeaders(name: string, priority: number): Record<string, string> {
  return priority ? { [TASK_HEADER]: name, "sprawl-priority": String(priority) } : { [TASK_HEADER]: name };
}
