import { readFileSync } from "node:fs";
import * as https from "node:https";
import { resolve } from "node:path";
import { createSecureContext } from "node:tls";
import type { SecureContext } from "node:tls";

import { describeError, invalid } from "./errors.js";
import { warnOnce } from "./reporting.js";

/** The CAs to trust, and a client certificate with its key. Each is PEM text, or a file that is reread. */
export interface TlsOptions {
  ca?: string;
  cert?: string;
  key?: string;
  caFile?: string;
  certFile?: string;
  /** Needed only if `certFile` does not contain the key. */
  keyFile?: string;
}

const PARTS = ["ca", "cert", "key"] as const;

/** A TLS context that follows changes to its files. */
class TlsFiles {
  readonly #paths: (string | undefined)[];
  #texts: (string | undefined)[];
  #context: SecureContext;

  constructor(readonly options: TlsOptions) {
    const keyFile = options.keyFile || (options.key ? undefined : options.certFile);
    // The program may change its working directory later.
    this.#paths = [options.caFile, options.certFile, keyFile].map((path) => path && resolve(path));
    this.#texts = this.#read();
    this.#context = this.#createContext(this.#texts);
  }

  /** Keeps the previous context while the files are unusable, as they are in the middle of a renewal. */
  currentContext(): SecureContext {
    try {
      const texts = this.#read();
      if (texts.some((text, index) => text !== this.#texts[index])) {
        this.#context = this.#createContext(texts);
        this.#texts = texts;
      }
    } catch (error) {
      warnOnce(`keeping the previous TLS files: ${describeError(error).message}`);
    }
    return this.#context;
  }

  #read(): (string | undefined)[] {
    return PARTS.map((part, index) => {
      const path = this.#paths[index];
      if (!path) return this.options[part];
      const text = readFileSync(path, "utf8");
      // Node.js would treat an empty file as an option that is not set.
      if (!text.trim()) throw invalid(`${path} is empty`);
      // It would also ignore a truncated CA certificate, and then reject every node.
      if (part === "ca" && !text.includes("-----END ", text.lastIndexOf("-----BEGIN "))) {
        throw invalid(`${path} has an incomplete PEM certificate`);
      }
      return text;
    });
  }

  #createContext([ca, cert, key]: (string | undefined)[]): SecureContext {
    return createSecureContext({ ...this.options, ca, cert, key });
  }
}

/** An agent that gives each new connection the current contents of the TLS files. */
class ReloadingAgent extends https.Agent {
  constructor(
    options: https.AgentOptions,
    readonly files: TlsFiles,
  ) {
    // A resumed session would keep the identity of the previous certificate.
    super({ ...options, maxCachedSessions: 0 });
  }

  override createConnection(...[options, callback]: Parameters<https.Agent["createConnection"]>) {
    const secure = { ...options, secureContext: this.files.currentContext() };
    return super.createConnection(secure, callback);
  }
}

/** Returns a function that creates agents with these TLS options. Throws if a file is unusable. */
export function agentFactory(tls: TlsOptions): (options: https.AgentOptions) => https.Agent {
  if (!(tls.caFile || tls.certFile || tls.keyFile)) return (options) => new https.Agent({ ...options, ...tls });
  const files = new TlsFiles(tls);
  return (options) => new ReloadingAgent({ ...options, ...tls }, files);
}
