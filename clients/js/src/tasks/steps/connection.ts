/** Sends the `:steps` requests of a worker's running jobs. `sprawl/tasks/steps/` has the same protocol. */
import type { Caller } from "../../caller.js";
import type { Problem } from "../../errors.js";
import type { TimelineEntry } from "../../job-status.js";
import { STEP_REQUESTS_MAX } from "../../limits.js";
import type { Reply } from "../../message.js";
import { subscriptionPath } from "../../subscriptions.js";

/** A stored entry, whose value is encoded like a result. */
export type Entry = TimelineEntry & { value: Reply };

export interface Write {
  kind: "step" | "cursor" | "output";
  value: Reply;
  name?: string;
  step?: string;
  job_batch?: string;
}

export interface Wait {
  name: string;
  signal?: string;
  timeout_s?: number;
  poll_s?: number;
}

/** One job of a request, without its ack id. */
export interface StepRequest {
  attempt: number;
  attempt_id: string;
  number: number;
  write: Write[];
  wait: Wait | undefined;
  after: number | undefined;
}

export interface StepResult {
  result: string;
  entries: Entry[];
  sequence: number;
  progress_attempt: number;
  has_more?: boolean;
  error?: Problem;
}

interface Queued extends PromiseWithResolvers<StepResult> {
  job: object;
  size: number;
}

// A request may exceed this with its first item, which is below the limit of 2 MiB.
const REQUEST_BYTES = 1024 * 1024;
// One request can be encoded and sent while the other waits for its commit.
const REQUESTS_AT_ONCE = 2;

/** Combines the requests of one queue's jobs. */
export class StepConnection {
  readonly #path: string;
  readonly #queued: Queued[] = [];
  #sendersCount = 0;

  constructor(
    readonly caller: Caller,
    queue: string,
  ) {
    this.#path = `${subscriptionPath(queue)}:steps`;
  }

  send(ackId: string, request: StepRequest): Promise<StepResult> {
    const job = { ack_id: ackId, ...request };
    const queued = { ...Promise.withResolvers<StepResult>(), job, size: jsonSize(job) };
    if (this.#queued.push(queued) === 1 && this.#sendersCount < REQUESTS_AT_ONCE) void this.#sendQueued();
    return queued.promise;
  }

  async #sendQueued(): Promise<void> {
    this.#sendersCount++;
    // The jobs that one response has resumed share the next request.
    await Promise.resolve();
    while (this.#queued.length) {
      const taken = takeFitting(this.#queued);
      try {
        const body = { jobs: taken.map(({ job }) => job) };
        const { results } = await this.caller.call<{ results: StepResult[] }>("POST", this.#path, { body });
        taken.forEach(({ resolve }, index) => resolve(results[index]!));
      } catch (error) {
        for (const { reject } of taken) reject(error);
      }
    }
    this.#sendersCount--;
  }
}

/** Removes and returns the first items that fit in a request, and at least one. */
export function takeFitting<Item extends { size: number }>(items: Item[]): Item[] {
  let size = 0;
  const count = items.findIndex((item, index) => ((size += item.size) > REQUEST_BYTES && index) || index === STEP_REQUESTS_MAX);
  return items.splice(0, count < 0 ? items.length : count);
}

export function jsonSize(value: object): number {
  return new TextEncoder().encode(JSON.stringify(value)).length;
}
