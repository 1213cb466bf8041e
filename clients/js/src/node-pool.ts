/**
 * Chooses the node for each request, and detects one that accepts connections but does not respond.
 *
 * A short timeout cannot do that, because long polls and slow commits are silent too. Instead, a
 * silent node gets a health check. It is unresponsive if that is overdue and another node responds
 * first, so a slow network or a blocked event loop causes no failover. A node without a quorum holds
 * long polls too, so it is treated likewise if another node is ready.
 *
 * The clients of a process share their checks of a node. Otherwise each waiting worker would send far
 * more checks than polls.
 */
import { Condition } from "./condition.js";
import type { HttpResponse, Transport } from "./transport.js";

const SILENCE_MS_MAX = 1_000;
const PROBE_OVERDUE_MS = 1_000;
const PROBE_TIMEOUT_MS = 5_000;
const RECENT_RESPONSE_MS = 10_000;
// The time for which a client waits for another client's check before it sends its own.
const SHARED_PROBE_WAIT_MS = 250;
const SHARED_URLS_MAX = 1_000;

/** When a node last responded to a check of this process, and when the first check since then began. */
interface SharedProbes {
  respondedMs: number;
  beganMs: number;
}

const sharedProbes = new Map<string, SharedProbes>();

interface NodeState {
  readonly url: string;
  /** The requests to abort if the node is unresponsive. */
  readonly requests: Set<AbortController>;
  readonly shared: SharedProbes;
  lastResponseMs: number;
  isUnresponsive: boolean;
  /** Set if the last response was a failed health check. */
  failure?: "no_quorum" | "not_ready";
  timer?: ReturnType<typeof setTimeout>;
  probe?: Promise<void>;
}

export class NodePool {
  readonly #nodes: NodeState[];
  readonly #transport: Transport;
  readonly #changed = new Condition();
  #preferred: NodeState;
  #isClosed = false;

  constructor(urls: string[], transport: Transport) {
    const initial = { lastResponseMs: -Infinity, isUnresponsive: false };
    this.#nodes = urls.map((url) => ({ url, requests: new Set(), shared: probesOf(url, transport), ...initial }));
    this.#preferred = this.#nodes[0]!;
    this.#transport = transport;
  }

  get size(): number {
    return this.#nodes.length;
  }

  get preferredUrl(): string {
    return this.#preferred.url;
  }

  /** Prefers the next responsive node, unless another request has already moved on from `url`. */
  failOver(url: string): void {
    if (url !== this.preferredUrl) return;
    const index = this.#nodes.indexOf(this.#preferred);
    for (let step = 1; step < this.size; step++) {
      const node = this.#nodes[(index + step) % this.size]!;
      if (!node.isUnresponsive) return void (this.#preferred = node);
      this.#probe(node);
    }
  }

  /** Prefers a node that has responded recently. Call it before a request that has no retry. */
  async findResponsive(timeoutMs: number): Promise<void> {
    if (this.size === 1 || performance.now() - this.#preferred.lastResponseMs < RECENT_RESPONSE_MS) return;
    await this.#check(this.#preferred, Math.min(timeoutMs, PROBE_TIMEOUT_MS));
  }

  /** Runs a request to `url` with a signal that is also aborted if its node is unresponsive. */
  async monitor<T>(
    url: string,
    signal: AbortSignal | undefined,
    request: (signal?: AbortSignal) => Promise<T>,
  ): Promise<T> {
    if (this.size === 1) return request(signal);
    const node = this.#nodeOf(url);
    const controller = new AbortController();
    const abort = () => controller.abort(signal?.reason);
    signal?.throwIfAborted();
    signal?.addEventListener("abort", abort);
    node.requests.add(controller);
    this.#scheduleCheck(node, SILENCE_MS_MAX);
    try {
      const result = await request(controller.signal);
      this.#recordResponse(node);
      return result;
    } catch (error) {
      controller.signal.throwIfAborted();
      throw error;
    } finally {
      signal?.removeEventListener("abort", abort);
      node.requests.delete(controller);
      if (!node.requests.size) node.timer = void clearTimeout(node.timer);
    }
  }

  /** Returns the health check URL of the node that serves `url`. */
  healthUrlOf(url: string): string {
    return `${this.#nodeOf(url).url}/healthz`;
  }

  close(): void {
    this.#isClosed = true;
    this.#changed.notify();
  }

  #nodeOf(url: string): NodeState {
    if (this.size === 1) return this.#preferred;
    return this.#nodes
      .filter((one) => url.startsWith(`${one.url}/`))
      .reduce((longest, one) => (one.url.length > longest.url.length ? one : longest));
  }

  #scheduleCheck(node: NodeState, delayMs: number): void {
    if (!node.requests.size || this.#isClosed) return;
    node.timer ??= setTimeout(async () => {
      node.timer = undefined;
      const dueMs = claimProbe(node);
      if (dueMs > 0) return this.#scheduleCheck(node, dueMs);
      await this.#check(node, PROBE_TIMEOUT_MS);
      const leftMs = node.lastResponseMs + SILENCE_MS_MAX - performance.now();
      this.#scheduleCheck(node, leftMs > 0 ? leftMs : SILENCE_MS_MAX);
    }, delayMs);
  }

  /** Fails over from a silent node if another one responds first, or from one without a quorum to a ready one. */
  async #check(node: NodeState, timeoutMs: number): Promise<void> {
    const startMs = performance.now();
    if (startMs - node.lastResponseMs < SILENCE_MS_MAX) return;
    const lacksQuorum = () => node.lastResponseMs >= startMs && node.failure === "no_quorum";
    const isUsable = () => (node.lastResponseMs >= startMs && !lacksQuorum()) || this.#isClosed;
    const overdueMs = Math.min(PROBE_OVERDUE_MS, timeoutMs / 2);
    this.#probe(node);
    await this.#changed.waitFor(() => isUsable() || !node.probe, overdueMs);
    if (isUsable()) return;

    const others = this.#nodes.filter((other) => other !== node);
    const sinceMs = performance.now();
    // Any response is better than none: the survivor of two nodes is not ready, but it serves reads.
    const findOther = () => others.find((other) => other.lastResponseMs >= sinceMs && !(lacksQuorum() && other.failure));
    const isDecided = () => isUsable() || !!findOther() || !others.some(({ probe }) => probe);
    for (const other of others) this.#probe(other);
    await this.#changed.waitFor(isDecided, timeoutMs - overdueMs);
    const other = findOther();
    if (isUsable() || !other) return;
    node.isUnresponsive = true;
    if (this.#preferred === node) this.#preferred = other;
    const reason = lacksQuorum() ? "the node has no quorum" : "the node is not responding";
    for (const request of node.requests) request.abort(new Error(reason));
  }

  #probe(node: NodeState): void {
    if (node.probe || this.#isClosed) return;
    // Without headers, a browser sends no preflight request. A response of any status counts.
    const url = `${node.url}/ready`;
    const send = async () => {
      const failure = failureOf(await this.#transport.send({ method: "GET", url, headers: {}, timeoutMs: PROBE_TIMEOUT_MS }));
      // Without a quorum, each client must send its own check.
      if (failure !== "no_quorum") node.shared.respondedMs = performance.now();
      this.#recordResponse(node, failure);
    };
    const end = () => {
      node.probe = undefined;
      this.#changed.notify();
    };
    node.probe = send().then(end, end);
  }

  #recordResponse(node: NodeState, failure?: NodeState["failure"]): void {
    node.failure = failure;
    node.lastResponseMs = performance.now();
    node.isUnresponsive = false;
    this.#changed.notify();
  }
}

function failureOf({ status, body }: HttpResponse): NodeState["failure"] {
  if (status < 500) return undefined;
  return body.includes('"no_quorum"') ? "no_quorum" : "not_ready";
}

function probesOf(url: string, transport: Transport): SharedProbes {
  const probes = { respondedMs: -Infinity, beganMs: -Infinity };
  if (!transport.isBuiltIn) return probes;
  if (sharedProbes.size >= SHARED_URLS_MAX) sharedProbes.clear();
  if (!sharedProbes.has(url)) sharedProbes.set(url, probes);
  return sharedProbes.get(url)!;
}

/** Returns the time until a node's next check is due. If that is not positive, the caller must send it. */
function claimProbe({ shared, lastResponseMs }: NodeState): number {
  const nowMs = performance.now();
  const leftMs = Math.max(lastResponseMs, shared.respondedMs) + SILENCE_MS_MAX - nowMs;
  if (leftMs > 0) return leftMs;
  if (shared.beganMs > shared.respondedMs) return shared.beganMs + SHARED_PROBE_WAIT_MS - nowMs;
  shared.beganMs = nowMs;
  return 0;
}
