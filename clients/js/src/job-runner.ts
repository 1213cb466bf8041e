import type { Caller } from "./caller.js";
import { encryptReply } from "./encrypted-messages.js";
import { describeError, SprawlError } from "./errors.js";
import { callFailureHook, rejectionError, withTraceback } from "./final-failure.js";
import type { FailureHook } from "./final-failure.js";
import { ACK, Job, LEASE_LOST, RELEASE } from "./job.js";
import type { Lease, ProgressSink, Settlement } from "./job.js";
import { REPLY_BYTES_MAX } from "./limits.js";
import type { Reply } from "./message.js";
import { findOutputProblem, toOutput } from "./outputs.js";
import type { JsonCall } from "./raw-call.js";
import { replyIdOf, resultReply, sendReply } from "./replies.js";
import { isStop } from "./stopping.js";

/** Processes one message. Its result is the reply to a request, and is otherwise kept with `storeResults`. */
export type Handler = (job: Job) => unknown;

/** The subscription that a job belongs to. */
interface JobSource {
  progress: ProgressSink;
  config: { history?: boolean };
  isLastAttempt(job: Job): Promise<boolean>;
  forget(lease: Lease, ackId: string): void;
}

/** What a `JobPolicy` needs to store the steps of a job. */
export interface JobLink {
  caller: Caller;
  lease: Lease;
  /** Stops tracking the lease, which the node has taken back from this ack id. */
  forget(ackId: string): void;
}

/** The rules of a worker whose jobs have their own timeouts and retries. */
export interface JobPolicy {
  /** Creates the worker's subscriptions. `call` waits for an unreachable cluster. */
  prepare(call: JsonCall): Promise<unknown>;
  /** Does periodic work until `signal` is aborted. Never rejects. */
  maintain(signal: AbortSignal, report: (error: unknown) => void): Promise<void>;
  /** Replaces the worker's handler. */
  handle(job: Job, link: JobLink): Promise<unknown>;
  timeoutMs(job: Job): number | undefined;
  /** Returns how to settle a job whose handler has thrown, or has timed out. */
  settle(job: Job, error: unknown, reason: string): Settlement;
}

/** The key of a `JobPolicy` in a worker's options. The ES module and CommonJS builds share it. */
export const POLICY = Symbol.for("sprawl-client.JobPolicy");

/** Calls a worker's handler, and turns its result into a settlement and a reply. */
export class JobRunner {
  constructor(
    readonly caller: Caller,
    readonly handler: Handler,
    readonly timeoutMs: number | undefined,
    readonly strictReplies: boolean,
    readonly report: (error: unknown, job: Job) => void,
    readonly options: { onFinalFailure?: FailureHook; keepTraceback?: boolean; storeResults?: boolean },
    readonly policy?: JobPolicy,
  ) {}

  /** Never rejects. The result does not apply if the lease has been released meanwhile. */
  async run(lease: Lease, consumer: JobSource): Promise<Settlement> {
    const job = new Job(lease.wire, lease.topic, lease, consumer.progress);
    const replyId = replyIdOf(lease.wire, job.topic);
    const storesResult = this.options.storeResults && consumer.config.history && !replyId;
    let settlement: Settlement;
    let failure: Reply["error"];
    let thrown: { error: unknown } | undefined;
    try {
      const result = await this.#callHandler(job, lease, consumer);
      lease.hasEnded = true;
      settlement = lease.choice ?? ACK;
      if (!lease.choice && !lease.isReleased) {
        if (replyId) await this.#sendResult(job, lease, replyId, result);
        else if (storesResult) await this.#storeResult(job, lease, result);
      }
    } catch (error) {
      const isStopped = isStop(error) && lease.stopReason !== undefined && !lease.handlerEnd;
      const described = describeError(error);
      // The text can quote a decrypted payload, and a reason is stored unencrypted.
      const reason = this.caller.encryption ? described.type : `${described.type}: ${described.message}`;
      const planned = this.policy?.settle(job, error, reason);
      if (!lease.isReleased && !isStopped && !planned?.fields?.untried) this.report(error, job);
      lease.hasEnded = true;
      if (isStopped || lease.stopReason === "cancelled" || lease.stopReason === "lease_lost") {
        // After a redelivery to this worker, the lease is one whose attempt has not started.
        settlement = lease.choice ?? (lease.stopReason === "lease_lost" && !lease.untilMs ? LEASE_LOST : RELEASE);
        if (storesResult && settlement !== RELEASE) await this.#storeError(lease, describeSettlement(settlement));
        return settlement;
      }
      thrown = { error };
      failure = described;
      // The requester is told of the failure, so a retry must not succeed unnoticed.
      settlement = lease.choice ?? planned ?? { verb: replyId ? "term" : "nack", fields: { reason } };
    }
    if (storesResult && settlement !== ACK) {
      await this.#storeError(lease, failure && !lease.choice ? failure : describeSettlement(settlement));
    }
    if (replyId && settlement.verb === "term" && !lease.isReleased) {
      failure ??= describeSettlement(settlement);
      await this.#reply(lease, replyId, { error: failure }).catch((error: unknown) =>
        this.report(error, job),
      );
    }
    const { onFinalFailure, keepTraceback } = this.options;
    if (settlement === ACK || lease.stopReason === "cancelled" || !(onFinalFailure || keepTraceback)) return settlement;
    const isFinal = settlement.verb === "term" || (!settlement.fields?.untried && (await consumer.isLastAttempt(job)));
    if (!isFinal || lease.isReleased) return settlement;
    if (onFinalFailure) await callFailureHook(onFinalFailure, job, thrown ? thrown.error : rejectionError(settlement));
    // A stack includes the error's text, which can quote a decrypted payload.
    if (!keepTraceback || !thrown || lease.choice || this.caller.encryption) return settlement;
    return withTraceback(settlement, thrown.error);
  }

  /** Throws if the result is invalid. A failure to deliver a valid one does not fail the job. */
  async #sendResult(job: Job, lease: Lease, replyId: string, result: unknown): Promise<void> {
    const reply = await resultReply(this.caller, result, this.strictReplies);
    try {
      await this.#reply(lease, replyId, reply);
    } catch (error) {
      if (error instanceof SprawlError && [400, 413].includes(error.status)) throw error;
      this.report(error, job);
    }
  }

  /** Leaves a reply for the message's ack or term, or sends it now if that cannot carry it. */
  async #reply(lease: Lease, replyId: string, reply: Reply): Promise<void> {
    const sealed = await encryptReply(this.caller.encryption, reply);
    const output = toOutput(sealed);
    const isSettledNext = lease.wire.reply_in_ack && lease.stopReason !== "lease_lost";
    if (isSettledNext && output.size <= REPLY_BYTES_MAX && !findOutputProblem(sealed)) lease.output = output;
    else await sendReply(this.caller, lease.topic, replyId, sealed);
  }

  /** Encodes a result, or else its error. The job has run, so it must still be acknowledged. */
  async #storeResult(job: Job, lease: Lease, result: unknown): Promise<void> {
    try {
      const value = await resultReply(this.caller, result, this.strictReplies, "result");
      const problem = findOutputProblem(value);
      if (problem) throw new TypeError(`the result cannot be stored: ${problem}`);
      lease.output = toOutput(value);
    } catch (error) {
      this.report(error, job);
      await this.#storeError(lease, describeError(error));
    }
  }

  /** Leaves an error for the message's ack, nack or term, unless it cannot be encrypted. */
  async #storeError(lease: Lease, error: Reply["error"]): Promise<void> {
    const failure = await encryptReply(this.caller.encryption, { error }).catch(() => {});
    if (failure && !findOutputProblem(failure)) lease.output = toOutput(failure);
  }

  #callHandler(job: Job, lease: Lease, consumer: JobSource): unknown {
    const { caller, policy } = this;
    const handler: Handler = policy
      ? (job) => policy.handle(job, { caller, lease, forget: (ackId) => consumer.forget(lease, ackId) })
      : this.handler;
    const timeoutMs = policy ? policy.timeoutMs(job) : this.timeoutMs;
    if (timeoutMs === undefined) return handler(job);
    return new Promise((resolve, reject) => {
      lease.timeout = setTimeout(() => {
        const error = new Error(`the handler did not return within ${timeoutMs} ms`);
        lease.handlerEnd = ended;
        // An abort listener runs before the rejection is handled, and must not settle the job.
        lease.hasEnded = true;
        reject(Object.assign(error, { name: "TimeoutError" }));
        lease.stop("timeout", error);
      }, timeoutMs);
      const ended = (async () => handler(job))()
        .then(resolve, reject)
        .finally(() => clearTimeout(lease.timeout));
    });
  }
}

/** Returns the error of an attempt that ends with a nack or a term, rather than an exception. */
function describeSettlement({ verb, fields }: Settlement): Reply["error"] {
  return { type: verb === "term" ? "Terminated" : "Nacked", message: fields?.reason ?? "" };
}
