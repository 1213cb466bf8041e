import { checkRange, describeError } from "./errors.js";
import { Message } from "./message.js";
import type { WireMessage } from "./message.js";
import { checkOptions } from "./options.js";
import { warnOnce } from "./reporting.js";

const DELAY_MS_MAX = 366 * 86_400_000;

export interface WireJob extends WireMessage {
  attempt: number;
  ack_id: string;
  confirm_start?: boolean;
}

/** The operation that settles a message, with the extra fields of its request. */
export interface Settlement {
  verb: "ack" | "nack" | "term";
  fields?: { delay_s?: number; reason?: string; untried?: boolean };
}

export const ACK: Settlement = { verb: "ack" };

/** A worker's claim on one message. */
export class Lease {
  /** What the handler chose by calling `nack` or `term`. */
  choice?: Settlement;
  ackId: string;
  isStarted = false;
  /** Whether the node knows of no start, so that it refunds the attempt if the lease expires. */
  isPrefetched = false;
  /** Whether the node has to confirm the start before the handler runs. */
  requiresStartConfirmation = false;
  /** Whether the handler has returned, thrown or timed out. */
  hasEnded = false;
  /** Set at the handler's timeout, and resolved when the handler ends. */
  handlerEnd?: Promise<unknown>;
  /** The result of an attempt that has timed out, which is sent when the handler ends. */
  overdueSettlement?: Settlement;
  /** Whether the worker has given the message up before its handler could end. */
  isReleased = false;
  /** When the lease ends unless it is extended. */
  untilMs = 0;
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

  /** Created on demand, because it costs more than the rest of a job. */
  get controller(): AbortController {
    return (this.#controller ??= new AbortController());
  }
}

/** A message that is leased to a worker while its handler runs. */
export class Job extends Message {
  /** The delivery attempt, starting at 1. */
  readonly attempt: number;
  readonly #lease: Lease;

  /** @internal */
  constructor(wire: WireJob, topic: string, lease: Lease) {
    super(wire, topic);
    this.attempt = wire.attempt;
    this.#lease = lease;
  }

  /** Aborted at the worker's `timeoutMs` or `drainTimeoutMs`. Pass it to `fetch` and the like. */
  get signal(): AbortSignal {
    return this.#lease.controller.signal;
  }

  /** Retries the message once the handler returns, by default on the `retry` schedule. */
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
