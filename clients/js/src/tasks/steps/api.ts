/** The methods with which a task stores steps, waits, runs children and writes output. */
import { describeError } from "../../errors.js";
import { DELAY_S_MAX } from "../../limits.js";
import { checkOptions, typeName } from "../../options.js";
import { warnOnce } from "../../reporting.js";
import type { AsJson, ResultOf, Schema } from "../arguments.js";
import { ChildFailed, SignalTimeout, StepError } from "../errors.js";
import type { Queues } from "../queues.js";
import type { TaskCall } from "../task.js";
import { Children } from "./children.js";
import { checkStepName } from "./run.js";
import type { StepRun } from "./run.js";

/** A value that a task overwrites as it advances. */
export interface Cursor<Value> {
  /** The last value that was saved. */
  readonly value: Value;
  /** Stores a value durably, so that a later run starts with it. */
  save(value: Value): Promise<void>;
}

export interface WaitForOptions<Value> {
  /** The time after which the wait rejects with `SignalTimeout`. The default is no limit. */
  timeoutMs?: number;
  /** Validates the signal's value. A signal that it rejects is skipped. */
  schema?: Schema<unknown, Value>;
}

type Results<Calls extends readonly unknown[], Failure = never> = {
  -readonly [Index in keyof Calls]: Calls[Index] extends TaskCall<infer Result> ? Result | Failure : never;
};

interface StepStorage {
  run<T>(step: { run: StepRun; name: string }, work: () => T): T;
  getStore(): { run: StepRun; name: string } | undefined;
}

const WAIT_MS_MAX = 100 * DELAY_S_MAX * 1000;
/** Has the step whose function is running. A static import would keep browsers from loading the client. */
let currentStep: StepStorage | undefined;

/**
 * The part of `RunningJob` that outlasts a run.
 *
 * A task starts from the top in each run. A call whose result is stored returns that result, and all other
 * code runs again. When a call suspends the job, its promise stays pending, and the run is abandoned.
 */
export class Steps {
  readonly #getRun: () => StepRun;
  readonly #queues: Queues;

  /** @internal */
  constructor(getRun: () => StepRun, queues: Queues) {
    this.#getRun = getRun;
    this.#queues = queues;
  }

  /** An idempotency key for an outside call. It is the same in each run of the current step. */
  get stepKey(): string {
    const name = this.#currentStep;
    if (name === undefined) throw new StepError("stepKey is available only inside the function of a step");
    return `${this.#getRun().job.jobId}/${name}`;
  }

  /**
   * Calls a function and stores its result, or returns the result that is stored. The result has passed
   * through JSON, also in the first run. A repeated name is numbered in the order of the calls.
   */
  step<Args extends unknown[], Returned>(
    name: string,
    work: (...args: Args) => Returned,
    ...args: Args
  ): Promise<ResultOf<Awaited<Returned>>> {
    return this.#begin(name, (run, name) =>
      run.running(async () => {
        if (typeof work !== "function") throw new StepError(`the step "${name}" needs a function, not ${typeName(work)}`);
        const entry = await run.find("step", name);
        if (entry) return run.decode(entry);
        run.throwIfStopping();
        currentStep ??= new (process.getBuiltinModule("node:async_hooks").AsyncLocalStorage)() as StepStorage;
        const value = await currentStep.run({ run, name }, () => work(...args));
        return run.store({ kind: "step", name }, value, `the result of the step "${name}"`);
      }),
    ) as Promise<never>;
  }

  /** Returns the cursor with a name, for a loop that is too long for a step in each iteration. */
  cursor<Value>(name: string, initial: Value): Promise<Cursor<AsJson<Value>>> {
    const [run, step] = [this.#getRun(), this.#currentStep];
    return run.expose(async () => {
      run.hasCursor ||= step === undefined;
      const entry = await run.find("cursor", checkStepName(name));
      const cursor = {
        value: entry ? await run.decode(entry) : initial,
        save: (value: unknown) =>
          run.expose(async () => {
            cursor.value = await run.store({ kind: "cursor", name, step }, value, `the cursor "${name}"`);
            run.throwIfStopping();
          }),
      };
      return cursor as Cursor<AsJson<Value>>;
    });
  }

  /** Suspends the job for a time, without holding a worker. */
  sleep(name: string, durationMs: number): Promise<void> {
    return this.#begin(name, async (run, name) => void (await run.wait({ name, timeout_s: toSeconds(durationMs) })));
  }

  /** Returns the value of the next signal with a name, and suspends the job until there is one. */
  waitFor<Value = unknown>(signal: string, options: WaitForOptions<Value> = {}): Promise<Value> {
    return this.#begin(signal, async (run, first) => {
      checkOptions("waitFor", options, ["timeoutMs", "schema"]);
      const { timeoutMs, schema } = options;
      let timeout_s = timeoutMs === undefined ? undefined : toSeconds(timeoutMs);
      for (let number = 0; ; number++) {
        const name = number ? `${first}#again${number}` : first;
        const ended = await run.wait({ name, signal, timeout_s });
        if (ended.kind === "elapsed") throw new SignalTimeout(`the signal "${signal}" has not arrived in time`);
        const validation = await run.decode(ended).then(
          (value) => schema?.["~standard"].validate(value) ?? { value: value as Value, issues: undefined },
          (error: unknown) => {
            // A missing key or an outage must not discard a valid signal.
            if (ended.value.encrypted !== undefined) throw error;
            return { issues: [describeError(error)] };
          },
        );
        if (!validation.issues) return (validation as { value: Value }).value;
        warnOnce(`skipping an invalid signal "${signal}" for a job in ${run.job.topic}`);
        const until = (await run.find("wait", name))?.until;
        if (until) timeout_s = Math.max(0, Date.parse(until) - Date.parse(ended.at)) / 1000;
      }
    });
  }

  /** Runs a `Task.call` as a child job, and suspends this job until it has ended. Rejects with `ChildFailed`. */
  async run<Result>(name: string, call: TaskCall<Result>): Promise<Result> {
    return (await this.gather(name, [call]))[0];
  }

  /**
   * Runs up to 10,000 child jobs, and returns their results in order once all have ended. Rejects with the
   * `ChildFailed` of the first one without a result, unless `returnFailures` lists it instead.
   */
  gather<const Calls extends readonly TaskCall<unknown>[]>(name: string, calls: Calls, options?: { returnFailures?: false }): Promise<Results<Calls>>;
  gather<const Calls extends readonly TaskCall<unknown>[]>(name: string, calls: Calls, options: { returnFailures: boolean }): Promise<Results<Calls, ChildFailed>>;
  gather(name: string, calls: readonly TaskCall<unknown>[], options: { returnFailures?: boolean } = {}): Promise<unknown[]> {
    return this.#begin(name, async (run, name) => {
      checkOptions("gather", options, ["returnFailures"]);
      const listed = [...calls];
      for (const call of listed) {
        if (typeof call?.toMessage !== "function") throw new StepError(`a child job needs task.call(...), not ${typeName(call)}`);
      }
      const results = await new Children(run, this.#queues, name, listed).gather();
      const failure = results.find((result) => result instanceof ChildFailed);
      if (failure && !options.returnFailures) throw failure;
      return results;
    });
  }

  /** Appends a JSON value to the job's output. It is stored in the background, and before the next step or the job's end. */
  write(value: unknown): void {
    this.#getRun().write(value, this.#currentStep);
  }

  get #currentStep(): string | undefined {
    const step = currentStep?.getStore();
    // A worker that was started inside a step has that step's context.
    return step?.run === this.#getRun() ? step.name : undefined;
  }

  /** Starts a call, which must be outside all steps, with its stored name. */
  #begin<T>(name: string, call: (run: StepRun, name: string) => Promise<T>): Promise<T> {
    const [run, outer] = [this.#getRun(), this.#currentStep];
    return run.expose(() => {
      if (outer !== undefined) throw new StepError(`"${name}" is inside the step "${outer}", which a later run would skip`);
      return call(run, run.number(name));
    });
  }
}

function toSeconds(durationMs: number): number {
  if (typeof durationMs !== "number" || !(durationMs <= WAIT_MS_MAX)) {
    throw new StepError(`a wait needs at most ${WAIT_MS_MAX} milliseconds, not ${durationMs}`);
  }
  // The time that is left until a date can be negative in a later run.
  return Math.max(0, durationMs) / 1000;
}
