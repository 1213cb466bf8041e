/** An application: its tasks, its queues and its connection. */
import { Client } from "../client.js";
import { invalid } from "../errors.js";
import { POLICY } from "../job-runner.js";
import { checkOptions, typeName } from "../options.js";
import type { Worker, WorkerOptions } from "../worker.js";
import type { AsJson, ResultOf, Schema } from "./arguments.js";
import { checkName, DEFAULT_QUEUE, defineTask } from "./definition.js";
import type { DeclareOptions, Definition, TaskFunction, TaskOptions } from "./definition.js";
import { Queues } from "./queues.js";
import { TaskRouter } from "./router.js";
import { ScheduleSync } from "./schedules.js";
import { Task } from "./task.js";

export interface AppOptions {
  /** The connection. In Node.js, the default is `Client.fromEnv()`, which is created on first use. */
  client?: Client;
}

const WORKER_OPTIONS = [
  "concurrency", "maxPrefetch", "drainTimeoutMs", "outageTimeoutMs", "workerName", "onError", "onFinalFailure", "keepTraceback",
] as const;

export interface TaskWorkerOptions extends Pick<WorkerOptions, (typeof WORKER_OPTIONS)[number]> {
  /** The queues to serve, highest priority first. The default is those of the tasks that have a function. */
  queues?: readonly string[];
}

type NoArguments = Record<string, never>;

/**
 * A set of tasks. Its queue `QUEUE` is the topic and the subscription `NAME.QUEUE`.
 *
 * Its workers end an attempt and maintain schedules as Python's do; see
 * `docs/reference/tasks.md#typescript`. An invalid `cron` expression is reported to the worker's
 * `onError`.
 */
export class App {
  readonly name: string;
  readonly #tasks = new Map<string, Definition>();
  readonly #queues: Queues;
  readonly #givenClient: Client | undefined;
  #ownClient: Client | undefined;

  constructor(name: string, options: AppOptions = {}) {
    checkOptions("App", options, ["client"]);
    this.name = checkName("application", name);
    this.#givenClient = options.client;
    this.#queues = new Queues(name, () => this.client);
  }

  get client(): Client {
    return this.#givenClient ?? (this.#ownClient ??= this.createClient());
  }

  /** Defines a task whose `schema` checks its arguments at `enqueue`, and converts them in the worker. */
  task<Input, Args, Returned>(
    options: TaskOptions & { schema: Schema<Input, Args> },
    run: TaskFunction<NoInfer<Args>, Returned>,
  ): Task<Input, ResultOf<Awaited<Returned>>>;
  /** Defines a task. Its argument is an object whose members keep their types in JSON. */
  task<Args extends object = NoArguments, Returned = unknown>(
    options: string | (TaskOptions & { schema?: undefined }),
    run: TaskFunction<Args, Returned>,
  ): Task<Args & AsJson<Args>, ResultOf<Awaited<Returned>>>;
  task(options: string | (TaskOptions & { schema?: Schema }), run: TaskFunction<never, unknown>): Task<never, unknown> {
    // Calling a generator function would not run its body.
    if (typeof run !== "function" || typeName(run).endsWith("GeneratorFunction")) {
      throw new TypeError(`a task must be a function, not ${typeName(run)}; use declare for one that another program runs`);
    }
    return this.#add(defineTask(options, run as Definition["run"]));
  }

  /** Declares a task that another program runs, such as a Python worker, in order to enqueue it. */
  declare<Args extends object = NoArguments, Result = unknown>(
    options: string | (DeclareOptions & { schema?: Schema<Args, unknown> }),
  ): Task<Args, Result> {
    return this.#add(defineTask(options));
  }

  /** Creates a worker that runs the tasks that are defined so far. Call its `run` method. */
  worker(given: TaskWorkerOptions = {}): Worker {
    checkOptions("worker", given, ["queues", ...WORKER_OPTIONS]);
    const tasks = [...this.#tasks.values()].filter((task) => task.run);
    const named = tasks.length ? [...new Set(tasks.map((task) => task.queue))].sort() : [DEFAULT_QUEUE];
    const { queues = named, ...rest } = given;
    if (!Array.isArray(queues)) throw new TypeError(`queues must be an array of names, not ${typeName(queues)}`);
    const subscriptions = queues.map((queue: string) => this.#queues.subscriptionOf(queue));
    const router = new TaskRouter(this.#queues, this.#tasks, subscriptions, new ScheduleSync(this.#queues, tasks));
    const options = { ...rest, storeResults: true, [POLICY]: router };
    return this.client.worker(subscriptions, () => {}, options);
  }

  /** Stops the workers and closes the connection, unless the application has passed its own client. */
  async close(): Promise<void> {
    const client = this.#ownClient;
    await client?.close();
    if (this.#ownClient === client) this.#ownClient = undefined;
  }

  protected createClient(): Client {
    return new Client();
  }

  #add<Args, Result>(definition: Definition): Task<Args, Result> {
    if (this.#tasks.has(definition.name)) {
      throw invalid(`${this.name} already has a task ${definition.name}; give one of them another name`);
    }
    this.#tasks.set(definition.name, definition);
    return new Task(this.#queues, definition);
  }
}
