import { checkRange, describeError, invalid } from "./errors.js";
import { DELAY_S_MAX, JOB_PROGRESS_BYTES_MAX } from "./limits.js";
import { Message } from "./message.js";
import type { WireMessage } from "./message.js";
import { checkOptions } from "./options.js";
import type { Output } from "./outputs.js";
import { warnOnce } from "./reporting.js";
import { createController, JobStopped } from "./stopping.js";
import type { StopReason } from "./stopping.js";

const DELAY_MS_MAX = DELAY_S_MAX * 1000;
const STOP_TEXTS: Record<StopReason, string> = {
  cancelled: "the job was cancelled",
  lease_lost: "the job's lease was lost",
  shutdown: "the worker has stopped",
  timeout: "the handler has timed out",
};

export interface WireJob extends WireMessage {
  attempt: number;
  ack_id: string;
  /** For a redriven copy, the id of the original. */
  job_id?: string;
  /** Set if an earlier delivery may have run the job, even if it used no attempt. */
  redelivered?: boolean;
  confirm_start?: boolean;
  /** Set for a request whose reply the node takes from its ack or term. */
  reply_in_ack?: boolean;
}

/** The operation that settles a message, with the extra fields of its request. */
export interface Settlement {
  verb: "ack" | "nack" | "term";
  fields?: { delay_s?: number; reason?: string; untried?: boolean };
}

export const ACK: Settlement = { verb: "ack" };
export const RELEASE: Settlement = { verb: "nack", fields: { untried: true } };
/** Returns a message whose handler ran until its lease was lost, so that the attempt counts. */
export const LEASE_LOST: Settlement = { verb: "nack", fields: { delay_s: 0, reason: "the lease was lost" } };

/** Receives the progress of a job. */
export interface ProgressSink {
  report(lease: Lease, json: string): void;
  reject(error: Error): void;
}

/** A worker's claim on one message. */
export class Lease {
  /** What the handler chose by calling `nack` or `term`. */
  choice?: Settlement;
  ackId: string;
  /** The result, reply or error that the ack, nack or term carries. */
  output?: Output;
  isStarted = false;
  /** Whether the node knows of no start, so that it refunds the attempt if the lease expires. */
  isPrefetched = false;
  /** Whether the node has to confirm the start before the handler runs. */
  requiresStartConfirmation = false;
  /** Whether the handler has returned, thrown or timed out. */
  hasEnded = false;
  /** Set at the handler's timeout, and resolved when the handler ends. */
  handlerEnd?: Promise<unknown>;
  /** Whether the worker has given the message up before its handler could end. */
  isReleased = false;
  /** When the lease ends unless it is extended. */
  untilMs = 0;
  /** When a pull or a heartbeat last showed whether the job was cancelled. */
  checkedMs = 0;
  /** Set once the handler should stop. */
  stopReason?: StopReason;
  /** The progress value that no heartbeat has carried yet, as JSON. */
  progress?: string;
  /** The timer of the worker's `timeoutMs`. */
  timeout?: ReturnType<typeof setTimeout>;
  /** Ends the delay with which a stopping worker has released the job of a running handler. */
  endDelay?: () => Promise<void>;
  #controller?: AbortController;

  constructor(
    readonly wire: WireJob,
    readonly topic: string,
  ) {
    this.ackId = wire.ack_id;
  }

  get needsConfirmation(): boolean {
    return this.requiresStartConfirmation && this.isPrefetched;
  }

  /** Whether the handler has started, and no node has confirmed that the attempt counts. */
  get hasUnstoredStart(): boolean {
    return this.isStarted && this.isPrefetched;
  }

  /** Created on demand, because it costs more than the rest of a job. */
  get controller(): AbortController {
    return (this.#controller ??= createController());
  }

  /** Tells the handler to stop, and aborts its signal. A cancellation overrides other reasons. */
  stop(reason: StopReason, error?: Error): void {
    if (this.stopReason !== "cancelled") this.stopReason = reason;
    this.controller.abort(error ?? new JobStopped(STOP_TEXTS[reason]));
  }

  /** Keeps a job that another worker may have from starting, or tells its handler to stop. */
  markLost(): void {
    this.untilMs = 0;
    const isRunning = this.isStarted && !this.hasEnded && !this.isReleased;
    if (isRunning && (this.stopReason ?? "shutdown") === "shutdown") this.stop("lease_lost");
  }
}

/** A message that is leased to a worker while its handler runs. */
export class Job extends Message {
  /** The job's identity, which is the same in every attempt and after a redrive. */
  readonly jobId: string;
  /** The delivery attempt, starting at 1. */
  readonly attempt: number;
  readonly #lease: Lease;
  readonly #sink: ProgressSink;
  #hasInvalidProgress = false;

  /** @internal */
  constructor(wire: WireJob, topic: string, lease: Lease, sink: ProgressSink) {
    super(wire, topic);
    this.jobId = wire.job_id ?? wire.id;
    this.attempt = wire.attempt;
    this.#lease = lease;
    this.#sink = sink;
  }

  /**
   * Aborted by a cancellation or a lost lease, and at the worker's `timeoutMs` or `drainTimeoutMs`. Pass it to `fetch` and the like.
   *
   * Any number of calls can share it.
   */
  get signal(): AbortSignal {
    return this.#lease.controller.signal;
  }

  /** Whether the handler should stop. In a shutdown, this is set `drainTimeoutMs` before `signal` is aborted. */
  get isStopping(): boolean {
    return this.#lease.stopReason !== undefined;
  }

  /** Why the handler should stop, if it should. */
  get stopReason(): StopReason | undefined {
    return this.#lease.stopReason;
  }

  /** Ends the handler if it should stop, without using an attempt. Returning instead would acknowledge the job. */
  throwIfStopping(): void {
    if (this.isStopping) throw new JobStopped(`message ${this.id} is stopping: ${this.stopReason}`);
  }

  /**
   * Reports how far the job has come, as any JSON value of up to 1 KiB except null. It is not encrypted.
   *
   * The latest value is sent at most twice a second. An invalid one goes to the worker's `onError`,
   * because an exception would make the job run again.
   */
  progress(value: unknown): void {
    try {
      this.#sink.report(this.#lease, encodeProgress(value));
    } catch (error) {
      if (this.#hasInvalidProgress) return;
      this.#hasInvalidProgress = true;
      this.#sink.reject(invalid(`cannot report the progress of message ${this.id}: ${describeError(error).message}`));
    }
  }

  /**
   * Retries the message once the handler returns, by default on the `retry` schedule.
   *
   * The delay is at most 366 days, and an invalid one throws. If the node rejects it, the worker calls
   * `onError`, and the schedule applies. Only the first `nack` or `term` of a running handler counts;
   * others are ignored with a warning.
   */
  nack(options: { delayMs?: number; reason?: string } = {}): void {
    checkOptions("nack", options, ["delayMs", "reason"]);
    const { delayMs, reason } = options;
    const delay_s = delayMs === undefined ? undefined : checkRange("delayMs", delayMs, 0, DELAY_MS_MAX) / 1000;
    const text = reason === undefined ? undefined : describeError(reason).message;
    this.#choose({ verb: "nack", fields: { delay_s, reason: text } });
  }

  /** Moves the message to the dead-letter topic once the handler returns. */
  term(reason = ""): void {
    this.#choose({ verb: "term", fields: { reason: describeError(reason).message } });
  }

  #choose(settlement: Settlement): void {
    const { choice, hasEnded } = this.#lease;
    if (!choice && !hasEnded) this.#lease.choice = settlement;
    // An aborted handler has been told that the worker has settled its message.
    else if (!this.signal.aborted && JSON.stringify(choice) !== JSON.stringify(settlement)) {
      const cause = choice ? `${choice.verb}() was already called` : "its handler has already ended";
      // An exception in a timer or an event listener would end the process.
      warnOnce(`ignoring ${settlement.verb}() for a message of ${this.topic}: ${cause}`);
    }
  }
}

function encodeProgress(value: unknown): string {
  const json: string | undefined = JSON.stringify(value);
  if (json === undefined) throw new TypeError(`JSON cannot represent ${typeof value}`);
  // A character has at most three bytes for each of its code units.
  const size = json.length * 3 > JOB_PROGRESS_BYTES_MAX ? new TextEncoder().encode(json).length : 0;
  if (size > JOB_PROGRESS_BYTES_MAX) throw new RangeError(`it has ${size} bytes as JSON, and the limit is ${JOB_PROGRESS_BYTES_MAX}`);
  return json;
}
