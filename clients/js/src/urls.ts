import { invalid } from "./errors.js";
import { warnOnce } from "./reporting.js";

/** One URL, a comma-separated list or an array. */
export type NodeUrls = string | URL | readonly (string | URL)[];

export const DEFAULT_URL = "http://localhost:8080";

/** Returns the base URL of the page or web worker, or undefined outside a browser. */
export function pageUrl(): string | undefined {
  return globalThis.document?.baseURI ?? globalThis.location?.href;
}

/** Returns the distinct absolute URLs, without trailing slashes. */
export function parseUrls(given: NodeUrls, hasToken: boolean): string[] {
  const names = [given].flat().flatMap((url) => {
    if (typeof url === "string" || url instanceof URL) return String(url).split(",");
    throw new TypeError("a node URL must be a string or a URL; pass options as the second argument");
  });
  const urls = names.map((name) => name.trim()).filter(Boolean).map((name) => parseUrl(name, hasToken));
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

function parseUrl(given: string, hasToken: boolean): string {
  const name = given.replace(/^(\w*:?\/\/)?[^/\\?#]*@/, "$1");
  if (name !== given) warnOnce("ignoring the user name and password in a node URL; use the token option");
  const base = pageUrl();
  const isRelative = name.startsWith("//") ? !!base : /^[./\\]/.test(name);
  if (isRelative && !base) {
    throw invalid(`the relative node URL "${name}" works only in a browser; use http://host:port`);
  }
  const host = /^([\w-]+)(\/|$)/.exec(name)?.[1]?.toLowerCase();
  if (base && host && host !== "localhost" && host !== new URL(base).hostname) {
    const detail = `the node URL "${name}" is ambiguous; use "/${name}" or "http://${name}"`;
    // If a path was meant, the token would go to another host.
    if (hasToken) throw invalid(detail);
    warnOnce(detail);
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
  const redacted = name.replace(/^.*@/s, "***@");
  throw invalid(`invalid node URL "${redacted}": expected http://host:port or https://host:port`);
}
