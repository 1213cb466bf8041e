import { readFileSync } from "node:fs";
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

/** Returns the source of each new connection's TLS context. Throws if a file is unusable. */
export function contextSource(tls: TlsOptions): () => SecureContext {
  if (tls.caFile || tls.certFile || tls.keyFile) {
    const files = new TlsFiles(tls);
    return () => files.currentContext();
  }
  let context: SecureContext | undefined;
  return () => (context ??= createSecureContext(tls));
}
