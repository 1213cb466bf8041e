/** `HTTPS_PROXY` and `NO_PROXY`, as curl reads them. `sprawl/util/http_proxy.py` has the same rules. */
import { BlockList, isIP } from "node:net";

import { invalid } from "./errors.js";

const LOOPBACK = ["localhost", "127.0.0.0/8", "::1"];

export class EnvironmentProxy {
  readonly #url: string;
  readonly #excluded: string[];
  readonly #isUsedByOrigin = new Map<string, boolean>();

  constructor(variables: NodeJS.ProcessEnv = process.env) {
    const url = (variables.https_proxy || variables.HTTPS_PROXY || "").trim();
    this.#url = !url || url.includes("://") ? url : `http://${url}`;
    const excluded = (variables.no_proxy || variables.NO_PROXY || "").toLowerCase().split(/[\s,]+/);
    this.#excluded = [...LOOPBACK, ...excluded.filter(Boolean)];
  }

  /** Returns whether a request to `url` must go through the proxy. */
  isUsedFor(url: string): boolean {
    if (!this.#url || !url.startsWith("https:")) return false;
    const origin = url.split("/", 3).join("/");
    let isUsed = this.#isUsedByOrigin.get(origin);
    if (isUsed === undefined) {
      const host = new URL(origin).hostname.replace(/^\[|[\].]$/g, "");
      isUsed = !this.#excluded.some((pattern) => matchesHost(pattern, host));
      this.#isUsedByOrigin.set(origin, isUsed);
    }
    return isUsed;
  }

  /** Returns the proxy's URL. The error omits it, because it may have a password. */
  parseUrl(): URL {
    if (!/^https?:$/.test(URL.parse(this.#url)?.protocol ?? "")) {
      const form = "http://[user:password@]host:port";
      throw invalid(`HTTPS_PROXY is not a URL of the form ${form}; correct it, or add the nodes to NO_PROXY`);
    }
    return new URL(this.#url);
  }
}

/** Returns whether an entry of `NO_PROXY` covers a host: a domain, an address or a network. */
function matchesHost(pattern: string, host: string): boolean {
  if (pattern === "*") return true;
  const version = isIP(host);
  if (!version) return `.${host}`.endsWith(`.${pattern.replace(/^\.+|\.+$/g, "")}`);
  const bitsMax = version === 4 ? 32 : 128;
  const [address = "", bits = String(bitsMax)] = pattern.replace(/^\[|\]$/g, "").split("/");
  if (isIP(address) !== version || !/^\d+$/.test(bits) || Number(bits) > bitsMax) return false;
  const [network, family] = [new BlockList(), version === 4 ? "ipv4" : "ipv6"] as const;
  network.addSubnet(address, Number(bits), family);
  return network.check(host, family);
}
