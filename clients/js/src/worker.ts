/** A worker's options, startup and shutdown. `Puller` leases messages, and `JobRunner` runs them. */
import type { Caller } from "./caller.js";
import { Condition } from "./condition.js";
import { Consumer } from "./consumer.js";
import type { ConsumerContext } from "./consumer.js";
import { checkRange, invalid, SprawlError } from "./errors.js";
import type { FailureHook } from "./final-failure.js";
import type { Job, Lease } from "./job.js";
import { JobRunner, POLICY } from "./job-runner.js";
import type { Handler, JobPolicy } from "./job-runner.js";
import { checkCallback, checkOptions, typeName } from "./options.js";
import { Puller } from "./puller.js";
import { prepareCall } from "./raw-call.js";
import { callOnError, logError, outageReporter, warnOnce } from "./reporting.js";
import { ensureSubscription, subscriptionPath } from "./subscriptions.js";
import type { SubscriptionConfig, SubscriptionSetup } from "./subscriptions.js";

export type { Handler };

export interface WorkerOptions extends Omit<SubscriptionSetup, "topics"> {
  /** Topics or patterns with which to create a missing subscription; for several, by name. */
  topics?: string[] | Record<string, string[]>;
  /** Maximum number of messages that are handled at once. The default is 1. */
  concurrency?: number;
  /** Maximum number of further messages to lease per subscription, for quick handlers. The default is 512. */
  maxPrefetch?: number;
  /** Time after which a running handler fails its attempt. One that ignores `job.signal` can overlap the next attempt. */
  timeoutMs?: number;
  /** Time that running handlers get to finish after `stop`. The default is 25,000. */
  drainTimeoutMs?: number;
  /** Time to retry an unreachable cluster. The default is `Infinity`. */
  outageTimeoutMs?: number;
  /** Identifies the worker in listings. The default is `HOST:PID` in Node.js, and otherwise `browser-` with a random suffix. */
  workerName?: string;
  /** Fail a request if JSON would lose part of its reply. The default is true. Otherwise `JSON.stringify` decides. */
  strictReplies?: boolean;
  /** Keep what the handler returns, up to 1 MiB, and each attempt's error in the subscription's history. */
  storeResults?: boolean;
  /** Receives the errors that do not stop the worker. The default is `console.error`. */
  onError?: (error: unknown, job?: Job) => void;
  /** Called and awaited when an attempt makes its job a dead letter. */
  onFinalFailure?: FailureHook;
  /** Append the innermost frames of the last error's stack to the dead letter's reason. */
  keepTraceback?: boolean;
}

const OPTIONS =
  "topics settings update concurrency maxPrefetch timeoutMs drainTimeoutMs outageTimeoutMs workerName strictReplies storeResults onError onFinalFailure keepTraceback".split(" ");
// The time that a stopping worker waits for responses. The remaining leases expire.
const SHUTDOWN_MS = 5_000;
// The time that handlers get to end after the drain timeout has aborted their signals.
const ABORT_WAIT_MS = 1_000;
// Handlers that may outlive their timeout before the worker stops.
const OVERDUE_HANDLERS_MAX = 100;

/**
 * Calls a handler for each message of its subscriptions. Create one with `Client.worker`.
 *
 * It acknowledges messages and extends leases as in `docs/reference/python-client.md#worker`, but
 * installs no signal handlers.
 *
 * | Event | The worker |
 * |---|---|
 * | The handler throws | Calls `onError` and nacks the message |
 * | It has called `job.nack` or `job.term` | Retries or dead-letters the message when the handler ends |
 * | `timeoutMs` passes | Aborts `job.signal`, and nacks the message. The handler can no longer settle it |
 * | The lease is lost | Aborts `job.signal`, with the `stopReason` `lease_lost` |
 * | The job is cancelled | Aborts `job.signal` within two seconds. The job is not retried |
 * | `drainTimeoutMs` passes after `stop` | Aborts `job.signal`, and releases the message without using an attempt |
 * | The handler blocks the event loop for `lease_s` | Extends or acks late, unless another worker has the job |
 * | The subscription is deleted, or an outage exceeds `outageTimeoutMs` | Waits for the running handlers, and `run` rejects |
 *
 * A handler that catches the abort and returns has its job acknowledged. One that ignores `job.signal`
 * after its timeout can overlap the retry and the next job with its key. With over `concurrency` + 100
 * of these, `run` rejects. If a handler still runs a second after `drainTimeoutMs`, its message
 * returns when it ends. After `client.close()`, it returns only after `lease_s`.
 */
export class Worker {
  /** The names of the subscriptions, separated by commas. */
  readonly name: string;
  readonly #topics: Map<string, string[] | undefined>;
  readonly #options: WorkerOptions;
  readonly #context: ConsumerContext;
  readonly #runner: JobRunner;
  readonly #onEnd: () => void;
  readonly #concurrency: number;
  readonly #drainTimeoutMs: number;
  readonly #changed = new Condition();
  readonly #stopping = new AbortController();
  #puller?: Puller;
  #runningCount = 0;
  /** Handlers that are still running after their timeout. They do not count towards `concurrency`. */
  #overdueCount = 0;
  #requestsCount = 0;
  #run?: Promise<void>;
  #failure?: { error: unknown };
  #hasEnded = false;
  #isExiting = false;

  /** @internal */
  constructor(
    caller: Caller,
    names: string | readonly string[],
    handler: Handler,
    options: WorkerOptions & { [POLICY]?: JobPolicy },
    onEnd: () => void,
    defaultName: string,
  ) {
    // Calling a generator function would not run its body.
    if (typeof handler !== "function" || typeName(handler).endsWith("GeneratorFunction")) {
      throw new TypeError(`handler must be a function, not ${typeName(handler)}`);
    }
    checkOptions("worker", options, OPTIONS);
    checkCallback("onError", options.onError);
    checkCallback("onFinalFailure", options.onFinalFailure);
    const { timeoutMs, workerName = defaultName } = options;
    if (timeoutMs !== undefined) checkRange("timeoutMs", timeoutMs, 1);
    if (typeof workerName !== "string" || !/^[ -~]{1,128}$/.test(workerName)) {
      throw invalid(`workerName "${workerName}" must be 1 to 128 printable ASCII characters`);
    }
    this.#topics = topicsByName([names].flat(), options.topics);
    this.name = [names].flat().join(",");
    this.#concurrency = Math.floor(checkRange("concurrency", options.concurrency ?? 1, 1));
    this.#drainTimeoutMs = checkRange("drainTimeoutMs", options.drainTimeoutMs ?? 25_000, 0);
    this.#options = options;
    this.#onEnd = onEnd;
    const { strictReplies, [POLICY]: policy } = options;
    this.#runner = new JobRunner(caller, handler, timeoutMs, strictReplies ?? true, this.#report, options, policy);
    const reportOutage = outageReporter(this.#report);
    this.#context = {
      caller,
      workerName,
      concurrency: this.#concurrency,
      maxPrefetch: Math.floor(checkRange("maxPrefetch", options.maxPrefetch ?? 512, 0)),
      outageTimeoutMs: checkRange("outageTimeoutMs", options.outageTimeoutMs ?? Infinity, 1, Infinity),
      report: this.#report,
      track: this.#track,
      onRetry: (error, failures) => {
        if (this.#hasEnded) throw error;
        reportOutage(error, failures);
      },
    };
  }

  /**
   * Processes messages until `stop`. It waits up to `outageTimeoutMs` for an unreachable cluster.
   *
   * Rejects after that, or if a subscription is missing or deleted, or if too many handlers are stuck.
   */
  run(): Promise<void> {
    return (this.#run ??= this.#consume().finally(() => {
      this.#hasEnded = true;
      this.#onEnd();
    }));
  }

  /**
   * Stops pulling, sets `isStopping` on the running jobs, and resolves once their handlers have finished.
   * After `drainTimeoutMs`, it releases their messages without using an attempt. A handler must not await this.
   *
   * The message of a handler that ignores its signal returns when that ends, or after `lease_s`. Pass
   * `exiting` if you call `process.exit` next, to release it at once.
   */
  async stop(options: { exiting?: boolean } = {}): Promise<void> {
    // As a signal listener, this method gets the signal's name.
    this.#isExiting ||= options?.exiting === true;
    this.#stopPulling();
    await this.#run?.catch(() => undefined);
    this.#onEnd();
  }

  #stopPulling(): void {
    this.#stopping.abort();
    this.#puller?.stop();
    this.#changed.notify();
  }

  async #consume(): Promise<void> {
    const { signal } = this.#stopping;
    const configs = await this.#ensureSubscriptions().catch((error: unknown) => {
      if (!signal.aborted) throw error;
    });
    if (!configs || signal.aborted) return;
    const consumers = Array.from(configs, (entry) => new Consumer(this.#context, ...entry));
    this.#puller = new Puller(consumers, {
      freeCount: () => this.#concurrency - this.#runningCount,
      track: this.#track,
      start: (consumer, lease) => void this.#process(consumer, lease),
    });
    this.#puller.wake();
    void this.#runner.policy?.maintain(signal, this.#report);
    await this.#changed.waitFor(() => signal.aborted);
    for (const consumer of consumers) consumer.announceShutdown();
    await this.#changed.waitFor(() => !this.#runningCount, this.#drainTimeoutMs);
    for (const consumer of consumers) consumer.interrupt();
    await this.#changed.waitFor(() => !this.#runningCount, ABORT_WAIT_MS);
    for (const consumer of consumers) consumer.close(this.#isExiting);
    await this.#changed.waitFor(() => !this.#requestsCount, SHUTDOWN_MS);
    if (this.#failure) throw this.#failure.error;
  }

  async #process(consumer: Consumer, lease: Lease): Promise<void> {
    this.#runningCount++;
    const beganMs = performance.now();
    const settlement = await this.#runner.run(lease, consumer);
    consumer.state.window.recordJob(performance.now() - beganMs);
    this.#runningCount--;
    if (lease.handlerEnd) void this.#countOverdue(lease.handlerEnd);
    if (lease.isReleased) void lease.endDelay?.();
    else consumer.finish(lease, settlement);
    this.#puller!.wake();
    if (!this.#runningCount) this.#changed.notify();
  }

  /** Stops the worker before handlers that never end exhaust the process. */
  async #countOverdue(handlerEnd: Promise<unknown>): Promise<void> {
    if (++this.#overdueCount > this.#concurrency + OVERDUE_HANDLERS_MAX) {
      const cause = `more than ${OVERDUE_HANDLERS_MAX} handlers are still running after their timeout`;
      const detail = `worker ${this.name} stopped, because ${cause}; make them end when job.signal is aborted`;
      this.#track(Promise.reject(new SprawlError({ code: "timeout", detail })));
    }
    await handlerEnd;
    this.#overdueCount--;
  }

  async #ensureSubscriptions(): Promise<Map<string, SubscriptionConfig>> {
    const { caller, onRetry, outageTimeoutMs } = this.#context;
    const options = { signal: this.#stopping.signal, onRetry, timeoutMs: outageTimeoutMs };
    await this.#runner.policy?.prepare(async (method, path, body) =>
      caller.call(method, path, { ...(await prepareCall(caller.encryption, method, path, body)), ...options }),
    );
    const configs = new Map<string, SubscriptionConfig>();
    for (const [name, topics] of this.#topics) {
      const config = await ensureSubscription(caller, name, { ...this.#options, topics }, options);
      if (config.ack !== "explicit") {
        throw invalid(`a worker needs ack "explicit" to retry messages, not "${config.ack}"`);
      }
      if (this.#options.storeResults && !config.history) {
        warnOnce(`subscription ${name} has no history, so results are not stored. Set history to true, and restart the worker`);
      }
      configs.set(name, config);
    }
    return configs;
  }

  readonly #report = (error: unknown, job?: Job): void => {
    const what = job ? ` message ${job.id} failed on attempt ${job.attempt}:` : "";
    if (this.#options.onError) callOnError(() => this.#options.onError!(error, job));
    else logError(`Sprawl worker ${this.name}:${what}`, error);
  };

  readonly #track = (request: Promise<unknown>): void => {
    this.#requestsCount++;
    const fail = (error: unknown) => {
      this.#failure ??= { error };
      this.#stopPulling();
    };
    void request.catch(fail).then(() => {
      this.#requestsCount--;
      this.#changed.notify();
    });
  };
}

/** Validates the subscription names, and returns the topics that are given for each. */
function topicsByName(names: string[], topics: WorkerOptions["topics"] = {}) {
  names.forEach(subscriptionPath);
  if (!names.length || new Set(names).size < names.length) {
    throw invalid(`a worker needs one or more distinct subscription names, not [${names}]`);
  }
  const byName = Array.isArray(topics) && names.length === 1 ? { [names[0]!]: topics } : topics;
  if (typeName(byName) !== "Object" || !Object.values(byName).every(Array.isArray)) {
    throw new TypeError("topics must be an array of names, or for several subscriptions { name: [...] }");
  }
  const given = new Map(Object.entries(byName as Record<string, string[]>));
  const unknown = [...given.keys()].find((name) => !names.includes(name));
  if (unknown !== undefined) throw invalid(`topics has the key "${unknown}", which is not one of [${names}]`);
  return new Map(names.map((name) => [name, given.get(name)]));
}
