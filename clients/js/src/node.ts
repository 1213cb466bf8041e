/** The entry point for Node.js, which adds TLS options and settings from the environment. */
import { readFile } from "node:fs/promises";
import { hostname } from "node:os";

import { Client as PortableClient } from "./client.js";
import type { ClientOptions as PortableOptions } from "./client.js";
import { invalid } from "./errors.js";
import { NodeTransport } from "./node-transport.js";
import { checkOptions, CLIENT_OPTIONS } from "./options.js";
import { warnOnce } from "./reporting.js";
import { App as PortableApp } from "./tasks/app.js";
import { DEFAULT_URL } from "./urls.js";
import type { NodeUrls } from "./urls.js";

export * from "./index.js";

const LOCAL_URL = /^(http:\/\/)?(localhost|127\.0\.0\.1):8080\/?$/;

export interface ClientOptions extends PortableOptions {
  /**
   * The CAs to trust, and a client certificate with its key. `ca`, `cert` and `key` are PEM text.
   * The files are read again for each new connection.
   */
  tls?: { ca?: string; cert?: string; key?: string; caFile?: string; certFile?: string; keyFile?: string };
}

/**
 * In Node.js, the client also has `fromEnv` and the option `tls`. Its `https://` URLs follow
 * `HTTPS_PROXY` and `NO_PROXY`, as in `docs/reference/python-client.md#http-proxy`. Through such a
 * proxy, readers use long polls instead of a WebSocket.
 */
export class Client extends PortableClient {
  constructor(urls?: NodeUrls, given: ClientOptions = {}) {
    checkOptions("client", given, [...CLIENT_OPTIONS, "tls"]);
    const { tls, ...options } = given;
    if (tls) checkOptions("tls", tls, ["ca", "cert", "key", "caFile", "certFile", "keyFile"]);
    if (urls === undefined && !LOCAL_URL.test(variable("SPRAWL_URL") ?? DEFAULT_URL)) {
      const cause = `new Client() would connect to ${DEFAULT_URL}, but SPRAWL_URL names another address`;
      throw invalid(`${cause}; use Client.fromEnv(), or pass a URL`);
    }
    if (options.transport && Object.values(tls ?? {}).some(Boolean)) {
      warnOnce("tls does not apply to a custom transport; configure TLS in the transport");
    }
    const hasPlainUrl = !/^\s*https:/i.test(String(urls));
    if (options.token && (tls?.ca || tls?.cert || tls?.caFile || tls?.certFile) && hasPlainUrl) {
      throw invalid("the token would be sent unencrypted although TLS is configured; use https://");
    }
    super(urls, { ...options, transport: options.transport ?? new NodeTransport(tls) });
  }

  /**
   * Creates a client from `SPRAWL_URL` and `SPRAWL_TOKEN` or `SPRAWL_TOKEN_FILE`, and from
   * `SPRAWL_CA_FILE`, `SPRAWL_CERT_FILE` and `SPRAWL_KEY_FILE`. `options` take precedence.
   */
  static fromEnv(options: ClientOptions = {}): Client {
    const [token, tokenFile] = [variable("SPRAWL_TOKEN"), variable("SPRAWL_TOKEN_FILE")];
    if (token && tokenFile) throw invalid("set either SPRAWL_TOKEN or SPRAWL_TOKEN_FILE, not both");
    const [caFile, certFile, keyFile] = ["SPRAWL_CA_FILE", "SPRAWL_CERT_FILE", "SPRAWL_KEY_FILE"].map(variable);
    return new Client(variable("SPRAWL_URL"), {
      token: tokenFile ? () => readFile(tokenFile, "utf8") : token,
      tls: { caFile, certFile, keyFile },
      ...options,
    });
  }

  protected override defaultWorkerName(): string {
    return `${hostname().replace(/[^ -~]/g, "?").slice(0, 100)}:${process.pid}`;
  }
}

/** In Node.js, it connects to `SPRAWL_URL` unless it gets a client. */
export class App extends PortableApp {
  protected override createClient(): Client {
    return Client.fromEnv();
  }
}

/** Returns an environment variable without surrounding spaces and quotes, unless it is empty. */
function variable(name: string): string | undefined {
  return process.env[name]?.trim().replace(/^(["'])(.*)\1$/, "$2") || undefined;
}
