/** Enqueues the calls of a task, and follows their jobs. */
import type { Cancellation } from "../client.js";
import { invalid } from "../errors.js";
import type { JobStatus, TimelineEntry, WaitOptions } from "../job-status.js";
import type { OutputEvent, OutputOptions, OutputUrlOptions } from "../job-steps.js";
import { randomHex } from "../message.js";
import { checkOptions } from "../options.js";
import type { Receipt } from "../publisher.js";
import { decodeArguments, encodeArguments } from "./arguments.js";
import { checkPriority, taskHeaders } from "./definition.js";
import type { Definition } from "./definition.js";
import type { Queues } from "./queues.js";

export interface EnqueueOptions {
  /**
   * The job's id. Another enqueue with it adds no job while the first one waits, and for ten minutes after
   * the first enqueue. A unique id is generated if it is omitted.
   */
  id?: string;
  /** The tenant. Tenants take turns, and the queue's limits per key apply to each. */
  key?: string;
  /** Time until the job may start. */
  delayMs?: number;
  /** When it may start instead: a `Date`, or RFC 3339 text. */
  at?: Date | string;
  /** A delay that each enqueue with the same `id` restarts, replacing the job. */
  debounceMs?: number;
  /** With `debounceMs`, the longest total delay. */
  maxDelayMs?: number;
  /** Overrides that of the task. */
  priority?: number;
  /** Overrides that of the task. */
  queue?: string;
}

const OPTIONS = ["id", "key", "delayMs", "at", "debounceMs", "maxDelayMs", "priority", "queue"];

type Arguments<Args> = Record<never, never> extends Args ? [args?: Args] : [args: Args];

/** A task that takes `Args`, and whose jobs have a `Result`. Create one with `App.task` or `App.declare`. */
export class Task<Args, Result> {
  readonly name: string;
  readonly #queues: Queues;
  readonly #definition: Definition;
  readonly #options: EnqueueOptions;
  readonly #subscription: string;

  /** @internal */
  constructor(queues: Queues, definition: Definition, options: EnqueueOptions = {}) {
    this.name = definition.name;
    this.#queues = queues;
    this.#definition = definition;
    this.#options = options;
    this.#subscription = queues.subscriptionOf(options.queue ?? definition.queue);
  }

  /** Returns a copy of the task that enqueues with these options. */
  options(options: EnqueueOptions): Task<Args, Result> {
    checkOptions("enqueue", options, OPTIONS);
    // Null is the same as omitting an option.
    const given = Object.entries({ ...this.#options, ...options }).filter(([, value]) => (value ?? null) !== null);
    return new Task(this.#queues, this.#definition, checkEnqueueOptions(Object.fromEntries(given)));
  }

  /** Stores a job. Rejects with `InvalidArguments`, and publishes nothing, if a worker would reject `args`. */
  async enqueue(...args: Arguments<Args>): Promise<JobHandle<Result>> {
    const message = await this.call(...args).toMessage();
    const { client } = await this.#queues.open(this.#subscription);
    const [id, receipt] = [message.idempotencyKey, await client.publish(this.#subscription, message)];
    // The id follows later replacements, and the receipt does not.
    return new JobHandle(this.#queues, this.#subscription, id, message.onDuplicate === "replace" ? id : receipt);
  }

  /** Describes a child job, for the methods `run` and `gather` of a running job. */
  call(...[args]: Arguments<Args>): TaskCall<Result> {
    const payload = encodeArguments(this.name, args === undefined ? {} : args);
    return new TaskCall(this.#subscription, this.#definition, this.#options, payload);
  }

  /** Returns the handle of an earlier job of this task. An id that was used again means the newest job. */
  job(id: string): JobHandle<Result> {
    return new JobHandle(this.#queues, this.#subscription, id, id);
  }
}

/** A task with its arguments and options, whose job has a `Result`. */
export class TaskCall<Result> {
  /** Exists only as a type. */
  declare readonly "~result": Result;
  readonly #definition: Definition;
  readonly #options: EnqueueOptions;
  readonly #payload: string;

  /** @internal */
  constructor(
    readonly subscription: string,
    definition: Definition,
    options: EnqueueOptions,
    payload: string,
  ) {
    this.#definition = definition;
    this.#options = options;
    this.#payload = payload;
  }

  /** @internal Rejects with `InvalidArguments` if a worker would. */
  async toMessage() {
    const { name, schema } = this.#definition;
    const { id = randomHex(16), key, delayMs, at, debounceMs, maxDelayMs, priority = this.#definition.priority } = this.#options;
    await decodeArguments(name, schema, this.#payload);
    return {
      json: JSON.parse(this.#payload) as unknown,
      key,
      headers: taskHeaders(name, priority),
      idempotencyKey: id,
      delayMs: debounceMs ?? delayMs,
      at,
      onDuplicate: debounceMs === undefined ? "keep" : "replace",
      maxDelayMs,
    } as const;
  }
}

/** A job that has been enqueued. */
export class JobHandle<Result> {
  readonly #queues: Queues;
  readonly #subscription: string;
  readonly #job: Receipt | string;

  /** @internal */
  constructor(
    queues: Queues,
    subscription: string,
    /** The job's id, with which `Task.job` finds it in any process. */
    readonly id: string,
    job: Receipt | string,
  ) {
    this.#queues = queues;
    this.#subscription = subscription;
    this.#job = job;
  }

  /**
   * Waits for the job to finish, and resolves to what its function has returned.
   *
   * Rejects with the code `handler_failed` if it has failed for the last time or was cancelled, or with `timeout`.
   */
  async result(options: Pick<WaitOptions, "timeoutMs" | "signal"> = {}): Promise<Result> {
    checkOptions("result", options, ["timeoutMs", "signal"]);
    const { client, scope } = await this.#queues.open(this.#subscription);
    return client.result<Result>(this.#job, { ...options, ...scope });
  }

  /** Gets the job's state, attempts, error and progress. */
  async status(): Promise<JobStatus> {
    const { client, scope } = await this.#queues.open(this.#subscription);
    return client.status(this.#job, scope);
  }

  /** Cancels a waiting job, or asks a running one to stop. */
  async cancel(): Promise<Cancellation> {
    const { client, scope } = await this.#queues.open(this.#subscription);
    return client.cancel(this.#job, scope);
  }

  /**
   * Sends a signal, which the job receives with `waitFor`, now or later. It receives each `id` once.
   *
   * Rejects with the code `job_finished` if the job has ended.
   */
  async signal(name: string, value?: unknown, options: { id?: string } = {}): Promise<void> {
    checkOptions("signal", options, ["id"]);
    const { client, scope } = await this.#queues.open(this.#subscription);
    await client.signal(this.#job, name, value, { ...options, ...scope });
  }

  /** Lists the job's steps, waits and signals with their values, oldest first. */
  async timeline(): Promise<TimelineEntry[]> {
    const { client, scope } = await this.#queues.open(this.#subscription);
    return client.timeline(this.#job, { values: true, ...scope });
  }

  /** Follows the job's output. The last event is `end`. */
  async *output<Value = unknown>(options: Pick<OutputOptions, "after" | "signal"> = {}): AsyncIterableIterator<OutputEvent<Value>> {
    checkOptions("output", options, ["after", "signal"]);
    const { client, scope } = await this.#queues.open(this.#subscription);
    yield* client.output<Value>(this.#job, { ...options, ...scope });
  }

  /** Returns a URL at which a browser's `EventSource` follows the output of this job alone. */
  async outputUrl(options: Pick<OutputUrlOptions, "ttlMs"> = {}): Promise<string> {
    checkOptions("outputUrl", options, ["ttlMs"]);
    const { client, scope } = await this.#queues.open(this.#subscription);
    return client.outputUrl(this.#job, { ...options, ...scope });
  }
}

/** Rejects the mistakes that a publish would not notice, or would report in its own terms. */
function checkEnqueueOptions(options: EnqueueOptions): EnqueueOptions {
  const delays = ["at", "debounceMs", "delayMs"].filter((name) => name in options);
  if (delays.length > 1) throw invalid(`give only one of ${delays.join(" and ")}`);
  for (const [option, needed] of [["debounceMs", "id"], ["maxDelayMs", "debounceMs"]] as const) {
    if (option in options && !(needed in options)) throw invalid(`the option ${option} needs the option ${needed}`);
  }
  const { id, priority } = options;
  if (id !== undefined && (typeof id !== "string" || !id)) throw invalid(`id must be a non-empty string, not ${JSON.stringify(id)}`);
  if (priority !== undefined) checkPriority(priority);
  return options;
}
