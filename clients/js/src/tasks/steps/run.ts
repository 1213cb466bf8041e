/** One run of a task that uses steps: the entries that are stored, and the requests that add more. */
import { Condition } from "../../condition.js";
import { encryptReply } from "../../encrypted-messages.js";
import { describeError, SprawlError } from "../../errors.js";
import type { Job, Lease } from "../../job.js";
import { findLoss } from "../../json.js";
import { JOB_STEPS_BYTES_MAX, REPLY_BYTES_MAX, STEP_NAME_LENGTH_MAX } from "../../limits.js";
import { randomHex } from "../../message.js";
import type { Reply } from "../../message.js";
import { findOutputProblem } from "../../outputs.js";
import { decodeResult } from "../../replies.js";
import { warnOnce } from "../../reporting.js";
import { JobStopped } from "../../stopping.js";
import { StepError } from "../errors.js";
import { jsonSize, takeFitting } from "./connection.js";
import type { Entry, StepConnection, StepRequest, StepResult, Wait, Write } from "./connection.js";

// Leaves room for the suffixes that start with "#".
const NAME_LENGTH_MAX = STEP_NAME_LENGTH_MAX - 56;
const RETRY_MS = 1_000;

/** Sends a job's requests one at a time. */
export class StepRun {
  /** Whether the task has a cursor, after which a replay skips some of its code. */
  hasCursor = false;
  readonly #lease: Lease;
  readonly #connection: StepConnection;
  readonly #onSuspended: (ackId: string) => void;
  readonly #attemptId = randomHex(8);
  readonly #entries = new Map<string, Entry>();
  readonly #signals = new Map<string, Map<string, Entry>>();
  readonly #usesCounts = new Map<string, number>();
  readonly #idle = new Condition();
  readonly #queued: Write[] = [];
  /** The output before the first step, which an earlier run may have stored. */
  readonly #firstOutputs: Write[] = [];
  /** The encrypted writes that no request has taken yet. */
  readonly #sealed: { write: Write; size: number }[] = [];
  #lock: Promise<unknown> = Promise.resolve();
  /** A request that has failed has the writes of other callers too. */
  #unanswered?: StepRequest;
  /** All entries up to this one are known. Undefined until the first response. */
  #sequence?: number;
  /** The key of the newest entry, until the replay has reached it. */
  #replayEnd?: string;
  #rejection?: StepError;
  #progressAttempt = 0;
  #requestsCount = 0;
  #runningCount = 0;
  #outputBytes = 0;
  #hasBegun = false;
  #hasEarlierRun = false;
  #isFlushDue = false;
  /** Whether a call has thrown `JobStopped`. The job is then unfinished, even if the task catches that. */
  #hasStopped = false;
  /** Whether the job is suspended, or its task has ended. */
  #isClosed = false;

  constructor(
    readonly job: Job,
    lease: Lease,
    connection: StepConnection,
    onSuspended: (ackId: string) => void,
  ) {
    this.#lease = lease;
    this.#connection = connection;
    this.#onSuspended = onSuspended;
  }

  /** The number that `maxAttempts` limits, which counts from the last attempt that has stored a step. */
  get attempt(): number {
    return Math.max(1, this.job.attempt - Math.max(0, this.#progressAttempt - 1));
  }

  /** Returns the stored name for the next use of a step's or a wait's name. */
  number(name: string): string {
    const count = (this.#usesCounts.get(checkStepName(name)) ?? 0) + 1;
    this.#usesCounts.set(name, count);
    if (count > 1 && this.hasCursor) {
      const cause = `the name "${name}" is repeated after a cursor, so a retry would confuse its uses`;
      throw new StepError(`${cause}; include the cursor's position in the name`);
    }
    return count === 1 ? name : `${name}#${count}`;
  }

  /** Returns the outcome of a call to the task. After the run's end, the promise stays pending. */
  async expose<T>(call: () => Promise<T>): Promise<T> {
    const [outcome] = this.#isClosed ? [] : await Promise.allSettled([(async () => call())()]);
    if (this.#isClosed || !outcome) return new Promise(() => {});
    if (outcome.status === "rejected") throw outcome.reason;
    return outcome.value;
  }

  decode(entry: Entry): Promise<unknown> {
    return decodeResult(this.#connection.caller, entry.value);
  }

  /** Returns the known signals with a name, by id. */
  signals(name: string): ReadonlyMap<string, Entry> {
    return this.#signals.get(name) ?? new Map();
  }

  /** Returns a stored entry. The replay ends at the newest one, or when the run adds another. */
  async find(kind: "step" | "cursor" | "wait", name: string): Promise<Entry | undefined> {
    // A wait that holds the lock may suspend the job.
    await this.#locked(async () => (this.#sequence === undefined ? this.#sendQueued() : this.#throwIfEnded()));
    this.#hasBegun = true;
    if (keyOf(kind, name) === this.#replayEnd) this.#replayEnd = undefined;
    return this.#entries.get(keyOf(kind, name));
  }

  /** Reads the entries that were stored since the last read. */
  refresh(): Promise<void> {
    return this.#locked(async () => {
      const isLoaded = this.#sequence !== undefined;
      await this.#sendQueued();
      if (isLoaded) await this.#request([], undefined, true);
    });
  }

  /** Tells the broker of a run without steps or output, which replaces any unfinished one. */
  async discardEarlierOutput(timeoutMs: number | undefined): Promise<void> {
    const request = { attempt: this.job.attempt, attempt_id: this.#attemptId, number: 0, write: [], wait: undefined, after: undefined };
    const sent = new Condition();
    let isSent = false;
    // A cluster has no steps until its upgrade is finalized.
    void Promise.allSettled([this.#connection.send(this.#lease.ackId, request)]).then(() => {
      isSent = true;
      sent.notify();
    });
    await sent.waitFor(() => isSent, timeoutMs);
  }

  /** Durably stores a step or a cursor. Returns its value as JSON, which for a step is the first one that was stored. */
  async store(write: Omit<Write, "value"> & { name: string }, value: unknown, what: string): Promise<unknown> {
    const [plain, key] = [encode(value, what), keyOf(write.kind, write.name)];
    const stored = { ...write, value: await this.#seal(plain, what) };
    this.#queued.push(stored);
    await this.#locked(() => this.#sendQueued());
    // A replay can save a cursor again.
    if (!this.#entries.has(key)) this.#replayEnd = undefined;
    // The task can open a cursor again.
    if (write.kind === "cursor") this.#entries.set(key, stored as Entry);
    const earlier = write.kind === "step" && this.#entries.get(key);
    return earlier ? this.decode(earlier) : plain.json;
  }

  /** Keeps the job from being suspended during some work. */
  async running<T>(work: () => Promise<T>): Promise<T> {
    this.#runningCount++;
    try {
      return await work();
    } finally {
      this.#runningCount--;
      this.#idle.notify();
    }
  }

  /** Returns the entry that has ended a wait, or suspends the job and throws. */
  async wait(wait: Wait): Promise<Entry> {
    await this.find("wait", wait.name);
    for (;;) {
      const ended = this.#entries.get(keyOf("received", wait.name)) ?? this.#entries.get(keyOf("elapsed", wait.name));
      if (ended) return ended;
      await this.#idle.waitFor(() => !this.#runningCount);
      await this.#locked(async () => {
        if (this.#runningCount) return;
        await this.#sendQueued(wait);
        this.#replayEnd = undefined;
      });
    }
  }

  /** Queues some output, unless an earlier run has written it. */
  write(value: unknown, step: string | undefined): void {
    if (this.#isClosed || (step === undefined && this.#replayEnd !== undefined)) return;
    const encoded = encode(value, "the output");
    if ((this.#outputBytes += jsonSize(encoded)) > JOB_STEPS_BYTES_MAX) {
      throw new StepError(`the job's output exceeds the limit of ${JOB_STEPS_BYTES_MAX} bytes`);
    }
    (this.#hasBegun ? this.#queued : this.#firstOutputs).push({ kind: "output", value: encoded, step });
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    // The task's next request, or the last flush, fails in the same way.
    this.#flush().catch(() => {});
  }

  /** Stores the last output of a task that has ended. Throws if a call was stopped or rejected. */
  async close(): Promise<void> {
    try {
      // A stopping worker waits for the steps that have begun, until its drain timeout.
      if (this.#hasStopped) await this.#idle.waitFor(() => !this.#runningCount, undefined, this.job.signal);
      await this.#flush();
      if (this.#hasStopped) this.job.throwIfStopping();
    } finally {
      this.#isClosed = true;
    }
  }

  /** Ends the run of a stopping job at a point where no work is lost. */
  throwIfStopping(): void {
    this.#hasStopped ||= this.job.isStopping;
    this.job.throwIfStopping();
  }

  #flush(): Promise<void> {
    return this.#locked(async () => {
      this.#isFlushDue = false;
      const isPending = this.#queued.length || this.#firstOutputs.length || this.#sealed.length || this.#unanswered;
      if (isPending || this.#rejection) await this.#sendQueued();
    });
  }

  #locked(work: () => Promise<void>): Promise<void> {
    const done = this.#lock.then(work);
    this.#lock = done.catch(() => {});
    return done;
  }

  async #seal(value: Reply, what: string): Promise<Reply> {
    const { encryption } = this.#connection.caller;
    return encryption ? checkSize(await encryptReply(encryption, value), what) : value;
  }

  /** Sends the queued writes and then a wait, in as few requests as possible. */
  async #sendQueued(wait?: Wait): Promise<void> {
    this.#throwIfEnded();
    if (this.#unanswered) await this.#complete(this.#unanswered);
    if (this.#sequence === undefined) await this.#request([], undefined, true);
    if (this.#hasEarlierRun) this.#firstOutputs.length = 0;
    for (const queue of [this.#firstOutputs, this.#queued]) {
      // If the encryption fails, the writes stay in their queue.
      const seal = async (write: Write) => ({ ...write, value: await this.#seal(write.value, "the output") });
      const writes = await Promise.all(queue.map(seal));
      queue.splice(0, writes.length);
      for (const write of writes) this.#sealed.push({ write, size: jsonSize(write) });
    }
    if (!this.#sealed.length && !wait) return;
    do {
      const part = takeFitting(this.#sealed).map(({ write }) => write);
      const last = this.#sealed.length ? undefined : wait;
      await this.#request(part, last, !!last);
    } while (this.#sealed.length);
  }

  #request(write: Write[], wait: Wait | undefined, refreshes: boolean): Promise<void> {
    const numbers = { attempt: this.job.attempt, attempt_id: this.#attemptId, number: ++this.#requestsCount };
    return this.#complete({ ...numbers, write, wait, after: refreshes ? (this.#sequence ?? 0) : undefined });
  }

  async #complete(request: StepRequest): Promise<void> {
    this.#unanswered = request;
    let response = await this.#send(request);
    while (response.has_more && response.result === "ok") {
      const page = await this.#send({ ...request, write: [], wait: undefined, after: response.sequence });
      response = { ...page, entries: response.entries.concat(page.entries) };
    }
    const { result, entries, sequence, progress_attempt, error } = response;
    this.#unanswered = undefined;
    if (result === "rejected") throw (this.#rejection = new StepError(error?.detail));
    this.#progressAttempt = progress_attempt;
    const known = this.#sequence;
    for (const entry of entries) {
      const { kind, name, id = "" } = entry;
      if (kind === "signal") {
        this.#signals.set(name, (this.#signals.get(name) ?? new Map<string, Entry>()).set(id, entry));
        continue;
      }
      this.#entries.set(keyOf(kind, name), entry);
      if (known !== undefined) continue;
      this.#replayEnd = keyOf(kind === "step" || kind === "cursor" ? kind : "wait", name);
      this.#hasEarlierRun = true;
    }
    const hasOnlyOwn = !entries.length && sequence === (known ?? 0) + request.write.length;
    if (request.after !== undefined || hasOnlyOwn) this.#sequence = sequence;
  }

  /** Repeats a request until the broker responds to the current ack id, or the lease ends. */
  async #send(request: StepRequest): Promise<StepResult> {
    for (const lease = this.#lease; ; ) {
      this.#throwIfEnded();
      const { ackId } = lease;
      let response: StepResult;
      try {
        response = await this.#connection.send(ackId, request);
      } catch (error) {
        if (!(error instanceof SprawlError && (error.retryable || error.code === "storage_full"))) throw error;
        warnOnce(`cannot store the steps of jobs in ${this.job.topic} yet: ${error.code}`);
        await this.#connection.caller.sleep(RETRY_MS, this.job.signal);
        continue;
      }
      const { result } = response;
      if (result === "ok" || result === "rejected") return response;
      if (result === "cancelled") lease.stop("cancelled");
      // The worker has received the job again.
      else if (result !== "suspended" && lease.ackId !== ackId) continue;
      // The repeat of a request that has suspended the job is stale.
      else if (request.wait) {
        this.#isClosed = true;
        this.#onSuspended(ackId);
      } else lease.markLost();
    }
  }

  #throwIfEnded(): void {
    const { stopReason = "shutdown", isReleased, hasEnded } = this.#lease;
    if (this.#isClosed) throw new JobStopped(`this run of job ${this.job.jobId} has ended`);
    if (stopReason !== "shutdown" || isReleased || hasEnded) {
      this.throwIfStopping();
      throw new JobStopped(`the worker no longer has job ${this.job.jobId}`);
    }
    if (this.#rejection) throw this.#rejection;
  }
}

/** Throws `StepError` unless a task may give this name to a step, a wait or a cursor. */
export function checkStepName(name: string): string {
  // These are the characters that Python calls printable.
  const isPrintable = typeof name === "string" && /^([^\p{C}\p{Z}#]| )+$/u.test(name);
  if (isPrintable && [...name].length <= NAME_LENGTH_MAX) return name;
  throw new StepError(`the name ${JSON.stringify(name)} must be 1 to ${NAME_LENGTH_MAX} printable characters, without "#"`);
}

function keyOf(kind: string, name: string): string {
  return `${kind} ${name}`;
}

/** Copies a value as JSON. Throws `StepError`, because a retry would fail too. */
function encode(value: unknown, what: string): Reply {
  let encoded: Reply;
  try {
    // Python encodes bytes in the same way.
    if (value instanceof Uint8Array) value = value.toBase64();
    encoded = { json: JSON.parse(JSON.stringify(value) ?? "null") };
    const loss = findLoss(value, true);
    const problem = loss ? `JSON cannot represent the ${loss.what} at $${loss.path}` : findOutputProblem(encoded);
    if (problem) throw new TypeError(problem);
  } catch (error) {
    throw new StepError(`cannot store ${what}: ${describeError(error).message}`);
  }
  return checkSize(encoded, what);
}

function checkSize(value: Reply, what: string): Reply {
  const size = jsonSize(value);
  if (size <= REPLY_BYTES_MAX) return value;
  throw new StepError(`cannot store ${what}: its size of ${size} bytes exceeds the limit of ${REPLY_BYTES_MAX}`);
}
