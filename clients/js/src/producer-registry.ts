/** Tracks the messages and failures that an application has not waited for. */
import type { Receipt } from "./publisher.js";
import { logError, REPORT_INTERVAL_MS } from "./reporting.js";

/** A promise that records whether it was awaited or given a callback. */
export class ObservedPromise<T> extends Promise<T> {
  isObserved = false;

  static override get [Symbol.species]() {
    return Promise;
  }

  override then<A = T, B = never>(
    onFulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isObserved = true;
    return super.then(onFulfilled, onRejected);
  }

  /** Keeps a rejection from ending the process. */
  suppressUnhandledRejection(): void {
    super.then(undefined, () => {});
  }
}

interface Producer {
  readonly pendingCount: number;
  close(): Promise<void>;
}

export interface Failure {
  error: unknown;
  receipt: ObservedPromise<Receipt>;
}

// Bounds the memory that short-lived producers hold after an outage.
const FAILURES_MAX = 1_000;

/** The producers of all clients that have pending messages. */
const unflushed = new Set<Producer>();
// Node.js waits for pending messages before it exits, except after `process.exit` or an uncaught error.
const nodeProcess = (globalThis as { process?: Partial<Pick<NodeJS.Process, "on" | "off">> }).process;

function reportUnflushed(): void {
  const count = [...unflushed].reduce((sum, producer) => sum + producer.pendingCount, 0);
  const detail = `the process exited with ${count} unacknowledged message(s), which may be lost`;
  logError("Sprawl producer:", `${detail}; await close() first`);
}

/** What a client has to flush or report when it closes. */
export class ProducerRegistry {
  /** The producers that have pending messages. */
  readonly #busy = new Set<Producer>();
  /** The failures that neither a promise, `flush` nor `onError` has reported. */
  #ignored: (Failure & { producer: Producer })[] = [];
  #nextLogMs = 0;

  setBusy(producer: Producer): void {
    if (!unflushed.size) nodeProcess?.on?.("exit", reportUnflushed);
    unflushed.add(producer);
    this.#busy.add(producer);
  }

  setIdle(producer: Producer): void {
    this.#busy.delete(producer);
    unflushed.delete(producer);
    if (!unflushed.size) nodeProcess?.off?.("exit", reportUnflushed);
  }

  addIgnored(producer: Producer, topic: string, failure: Failure): void {
    if (this.#ignored.length >= FAILURES_MAX) this.#ignored.splice(1, FAILURES_MAX / 2);
    this.#ignored.push({ ...failure, producer });
    if (performance.now() < this.#nextLogMs) return;
    this.#nextLogMs = performance.now() + REPORT_INTERVAL_MS;
    logError(`Sprawl producer: a message to ${topic} failed:`, failure.error);
  }

  clearIgnored(producer: Producer): void {
    this.#ignored = this.#ignored.filter((failure) => failure.producer !== producer);
  }

  /** Closes the busy producers. Rejects with their first failure, or the first ignored one. */
  async close(): Promise<void> {
    const flushes = Array.from(this.#busy, (producer) => producer.close());
    await Promise.allSettled(flushes);
    const ignored = this.#ignored.splice(0).find(({ receipt }) => !receipt.isObserved);
    await Promise.all(flushes);
    if (ignored) throw ignored.error;
  }
}
