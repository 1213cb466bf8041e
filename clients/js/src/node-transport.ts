/**
 * The transport of Node.js. It speaks HTTP/1.1 on plain sockets, because `node:http` takes about as
 * much CPU time for a job as the rest of the client, and `fetch` takes more.
 */
import { setImmediate } from "node:timers/promises";
import type { SecureContext } from "node:tls";

import { EnvironmentProxy } from "./environment-proxy.js";
import { ConnectionPool } from "./http/connection-pool.js";
import type { Dialer, Request } from "./http/connection.js";
import { plainDialer, tlsDialer, tunnelDialer } from "./http/dialers.js";
import { contextSource } from "./tls-files.js";
import type { TlsOptions } from "./tls-files.js";
import type { BinaryHttpRequest, HttpResponse, Transport } from "./transport.js";

export class NodeTransport implements Transport {
  readonly isBuiltIn = true;
  readonly #proxy = new EnvironmentProxy();
  readonly #currentContext: () => SecureContext;
  readonly #poolsByOrigin = new Map<string, ConnectionPool>();
  #closesCount = 0;

  constructor(tls: TlsOptions = {}) {
    this.#currentContext = contextSource(tls);
  }

  usesProxy(url: string): boolean {
    return this.#proxy.isUsedFor(url);
  }

  async send(request: Request): Promise<HttpResponse> {
    if (!request.staleCheck) {
      // The request may not be resent, so it must not get a connection that the server has closed.
      const closesCount = this.#closesCount;
      await pollSockets();
      if (this.#closesCount !== closesCount) throw new Error("the transport was closed");
    }
    request.signal?.throwIfAborted();
    const url = new URL(request.url);
    const { origin } = url;
    let pool = this.#poolsByOrigin.get(origin);
    if (!pool) this.#poolsByOrigin.set(origin, (pool = new ConnectionPool(this.#dialerFor(url))));
    return await pool.send(request, url);
  }

  sendBinary(request: BinaryHttpRequest): Promise<HttpResponse> {
    return this.send(request);
  }

  close(): void {
    this.#closesCount++;
    for (const pool of this.#poolsByOrigin.values()) pool.close();
  }

  #dialerFor(url: URL): Dialer {
    if (url.protocol !== "https:") return plainDialer(url);
    if (!this.usesProxy(url.href)) return tlsDialer(url, this.#currentContext);
    return tunnelDialer(url, this.#currentContext, this.#proxy.parseUrl());
  }
}

/** Waits until the event loop has polled for input. The first immediate may run before it does. */
async function pollSockets(): Promise<void> {
  await setImmediate();
  await setImmediate();
}
