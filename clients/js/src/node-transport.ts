import * as http from "node:http";
import * as https from "node:https";

import { StaleSockets } from "./stale-sockets.js";
import { agentFactory } from "./tls-files.js";
import type { TlsOptions } from "./tls-files.js";
import type { BinaryHttpRequest, HttpRequest, HttpResponse, Transport } from "./transport.js";

// Shorter than a node's keep-alive of 75 s.
const IDLE_MS_MAX = 60_000;

/** The transport of Node.js, where `node:http` takes less CPU time per request than `fetch`. */
export class NodeTransport implements Transport {
  readonly isBuiltIn = true;
  readonly #http: http.Agent;
  readonly #https: https.Agent;
  readonly #staleHttp: StaleSockets;
  readonly #staleHttps: StaleSockets;

  constructor(tls: TlsOptions = {}) {
    const createHttpsAgent = agentFactory(tls);
    const options = { keepAlive: true, timeout: IDLE_MS_MAX };
    this.#http = new http.Agent(options);
    this.#https = createHttpsAgent(options);
    this.#staleHttp = new StaleSockets(this.#http, new http.Agent());
    this.#staleHttps = new StaleSockets(this.#https, createHttpsAgent({ keepAlive: false }));
  }

  send(given: HttpRequest | BinaryHttpRequest): Promise<HttpResponse> {
    const { method, url, headers, body, timeoutMs, signal, staleCheck } = given;
    return new Promise((resolve, reject) => {
      const isTls = url.startsWith("https:");
      const options = { method, headers, signal, agent: isTls ? this.#https : this.#http };
      const fail = (error: Error) => {
        clearTimeout(timer);
        reject(error);
      };
      const request = (isTls ? https : http).request(url, options, (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", fail);
        response.on("end", () => {
          clearTimeout(timer);
          resolve({
            status: response.statusCode ?? 0,
            retryAfter: response.headers["retry-after"],
            date: response.headers.date,
            body: Buffer.concat(chunks).toString(),
          });
        });
      });
      const timeout = () => request.destroy(new Error(`no response within ${timeoutMs} ms`));
      const timer = setTimeout(timeout, timeoutMs);
      request.on("error", fail);
      if (staleCheck) (isTls ? this.#staleHttps : this.#staleHttp).watch(request, body?.length ?? 0, staleCheck);
      request.end(body);
    });
  }

  sendBinary(request: BinaryHttpRequest): Promise<HttpResponse> {
    return this.send(request);
  }

  close(): void {
    this.#http.destroy();
    this.#https.destroy();
    this.#staleHttp.close();
    this.#staleHttps.close();
  }
}
