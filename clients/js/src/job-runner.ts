import type { Caller } from "./caller.js";
import { describeError, SprawlError } from "./errors.js";
import { callFailureHook, rejectionError, withTraceback } from "./final-failure.js";
import type { FailureHook } from "./final-failure.js";
import { ACK, Job, RELEASE } from "./job.js";
import type { Lease, ProgressSink, Settlement } from "./job.js";
import type { Reply } from "./message.js";
import { replyIdOf, resultReply, sendReply } from "./replies.js";
import { isStop } from "./stopping.js";

/** Processes one message. Its result is the reply if the message is a request. */
export type Handler = (job: Job) => unknown;

/** Calls a worker's handler, and turns its result into a settlement and a reply. */
export class JobRunner {
  constructor(
    readonly caller: Caller,
    readonly handler: Handler,
    readonly timeoutMs: number | undefined,
    readonly strictReplies: boolean,
    readonly report: (error: unknown, job: Job) => void,
    readonly failureOptions: { onFinalFailure?: FailureHook; keepTraceback?: boolean },
  ) {}

  /** Never rejects. The result does not apply if the lease has been released meanwhile. */
  async run(lease: Lease, consumer: { progress: ProgressSink; isLastAttempt(job: Job): Promise<boolean> }): Promise<Settlement> {
    const job = new Job(lease.wire, lease.topic, lease, consumer.progress);
    const replyId = replyIdOf(lease.wire, job.topic);
    let settlement: Settlement;
    let failure: Reply["error"];
    let thrown: { error: unknown } | undefined;
    try {
      const result = await this.#callHandler(job, lease);
      lease.hasEnded = true;
      settlement = lease.choice ?? ACK;
      if (replyId && !lease.choice && !lease.isReleased) await this.#sendResult(job, replyId, result);
    } catch (error) {
      const isStopped = isStop(error) && lease.stopReason !== undefined && !lease.handlerEnd;
      if (!lease.isReleased && !isStopped) this.report(error, job);
      lease.hasEnded = true;
      if (isStopped || lease.stopReason === "cancelled") return lease.choice ?? RELEASE;
      thrown = { error };
      failure = describeError(error);
      // The text can quote a decrypted payload, and a reason is stored unencrypted.
      const reason = this.caller.encryption ? failure.type : `${failure.type}: ${failure.message}`;
      // The requester is told of the failure, so a retry must not succeed unnoticed.
      settlement = lease.choice ?? { verb: replyId ? "term" : "nack", fields: { reason } };
    }
    if (replyId && settlement.verb === "term" && !lease.isReleased) {
      failure ??= { type: "Terminated", message: settlement.fields?.reason ?? "" };
      await sendReply(this.caller, job.topic, replyId, { error: failure }).catch((error: unknown) =>
        this.report(error, job),
      );
    }
    const { onFinalFailure, keepTraceback } = this.failureOptions;
    if (settlement === ACK || lease.stopReason === "cancelled" || !(onFinalFailure || keepTraceback)) return settlement;
    const isFinal = settlement.verb === "term" || (await consumer.isLastAttempt(job));
    if (!isFinal || lease.isReleased) return settlement;
    if (onFinalFailure) await callFailureHook(onFinalFailure, job, thrown ? thrown.error : rejectionError(settlement));
    // A stack includes the error's text, which can quote a decrypted payload.
    if (!keepTraceback || !thrown || lease.choice || this.caller.encryption) return settlement;
    return withTraceback(settlement, thrown.error);
  }

  /** Throws if the result is invalid. A failure to deliver a valid one does not fail the job. */
  async #sendResult(job: Job, replyId: string, result: unknown): Promise<void> {
    const reply = await resultReply(this.caller, result, this.strictReplies);
    try {
      await sendReply(this.caller, job.topic, replyId, reply);
    } catch (error) {
      if (error instanceof SprawlError && [400, 413].includes(error.status)) throw error;
      this.report(error, job);
    }
  }

  #callHandler(job: Job, lease: Lease): unknown {
    const { handler, timeoutMs } = this;
    if (timeoutMs === undefined) return handler(job);
    return new Promise((resolve, reject) => {
      lease.timeout = setTimeout(() => {
        const error = new Error(`the handler did not return within ${timeoutMs} ms`);
        lease.handlerEnd = ended;
        reject(Object.assign(error, { name: "TimeoutError" }));
        lease.stop("timeout", error);
      }, timeoutMs);
      const ended = (async () => handler(job))()
        .then(resolve, reject)
        .finally(() => clearTimeout(lease.timeout));
    });
  }
}
