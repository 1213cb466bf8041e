/**
 * Detects pooled connections that a load balancer or a NAT gateway has dropped without a reset.
 *
 * A reused socket is stale if it stays silent after its node has passed a health check on a new one.
 * Its request then fails, and the caller's retry gets a new connection.
 */
import * as http from "node:http";
import * as https from "node:https";

import type { StaleCheck } from "./transport.js";

const SILENCE_MS = 1_500;
const UPLOAD_BYTES_PER_MS_MIN = 256;

export class StaleSockets {
  readonly #agent: http.Agent;
  readonly #probeAgent: http.Agent;
  readonly #probes = new Map<string, Promise<boolean>>();
  #droppedMs = -Infinity;

  /** @param probeAgent An agent for the same protocol as `agent`, without keep-alive. */
  constructor(agent: http.Agent, probeAgent: http.Agent) {
    this.#agent = agent;
    this.#probeAgent = probeAgent;
  }

  /** Destroys `request` and the idle sockets if its socket turns out to be stale. */
  watch(request: http.ClientRequest, bodyLength: number, { waitMs, healthUrl }: StaleCheck): void {
    // A retry is exempt, so that a request that is only slow is resent once.
    if (!request.reusedSocket || performance.now() - this.#droppedMs < SILENCE_MS) return;
    let isSilent = true;
    const check = async () => {
      const isHealthy = await this.#probe(healthUrl);
      // A response that arrived while the event loop was blocked is read before an immediate.
      const drop = () => setImmediate(() => isSilent && this.#drop(request));
      if (isSilent) timer = setTimeout(isHealthy ? drop : check, SILENCE_MS);
    };
    let timer = setTimeout(check, waitMs + SILENCE_MS + Math.floor(bodyLength / UPLOAD_BYTES_PER_MS_MIN));
    const stop = () => {
      isSilent = false;
      clearTimeout(timer);
    };
    request.on("response", stop).on("close", stop);
  }

  close(): void {
    this.#probeAgent.destroy();
  }

  #drop(request: http.ClientRequest): void {
    this.#droppedMs = performance.now();
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
    request.destroy(new Error("only new connections get responses"));
  }

  #probe(url: string): Promise<boolean> {
    const pending = this.#probes.get(url);
    if (pending) return pending;
    const options = { agent: this.#probeAgent, signal: AbortSignal.timeout(SILENCE_MS) };
    const probe = new Promise<boolean>((resolve) => {
      (url.startsWith("https:") ? https : http)
        .get(url, options, (response) => resolve(response.resume().statusCode! < 500))
        .on("error", () => resolve(false));
    }).finally(() => this.#probes.delete(url));
    this.#probes.set(url, probe);
    return probe;
  }
}
