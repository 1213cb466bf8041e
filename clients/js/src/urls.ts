import { invalid } from "./errors.js";

/** One URL, a comma-separated list or an array. */
export type NodeUrls = string | URL | readonly (string | URL)[];

/** Returns the base URL of the page or web worker, or undefined outside a browser. */
export function pageUrl(): string | undefined {
  return globalThis.document?.baseURI ?? globalThis.location?.href;
}

/** Returns the distinct absolute URLs, without trailing slashes. */
export function parseUrls(given: NodeUrls): string[] {
  const names = [given].flat().flatMap((url) => {
    if (typeof url === "string" || url instanceof URL) return String(url).split(",");
    throw new TypeError("a node URL must be a string or a URL; pass options as the second argument");
  });
  const urls = names.map((name) => name.trim()).filter(Boolean).map(parseUrl);
  if (!urls.length) throw invalid("at least one node URL is required");
  if (new Set(urls.map((url) => url.startsWith("https:"))).size > 1) {
    throw invalid("the node URLs mix http and https; use one scheme for every node");
  }
  return [...new Set(urls)];
}

/** Encodes the parameters that have a value. */
export function queryString(parameters: Record<string, string | number | undefined>): string {
  return Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${encodeURIComponent(name)}=${encodeURIComponent(value!)}`)
    .join("&");
}

function parseUrl(name: string): string {
  if (/^(\w*:?\/\/)?[^/]*@/.test(name)) {
    throw invalid("a node URL must not contain a user name or password; use the token option");
  }
  const base = pageUrl();
  const isRelative = /^[./\\]/.test(name);
  if (isRelative && !base) {
    throw invalid(`the relative node URL "${name}" works only in a browser; use http://host:port`);
  }
  // A guess could send the token to another host.
  if (base && /^(?!localhost(\/|$))[\w-]+(\/|$)/.test(name)) {
    throw invalid(`the node URL "${name}" is ambiguous; use "/${name}" or "http://${name}"`);
  }
  try {
    const absolute = name.includes("://") ? name : `http://${name}`;
    const url = isRelative ? new URL(name, base) : new URL(absolute);
    if (/^https?:$/.test(url.protocol) && !url.search && !url.hash && !/^https?:\/[^/]/i.test(name)) {
      return url.origin + url.pathname.replace(/\/+$/, "");
    }
  } catch {
    // Reported below.
  }
  throw invalid(`invalid node URL "${name}": expected http://host:port or https://host:port`);
}
