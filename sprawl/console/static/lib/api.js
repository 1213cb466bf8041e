// Requests to the public API of the node that served the page.
import { parse, stringify } from "./json.js";
import { queryString } from "./router.js";

const TOKEN_KEY = "sprawl.token";
const TIMEOUT_MS = 20_000;
const THROTTLED_ATTEMPTS_MAX = 10;
const THROTTLED_PAUSE_MS = 1000;

export const topicPath = (name) => `v1/topics/${encodeURIComponent(name)}`;
export const subscriptionPath = (name) => `v1/subscriptions/${encodeURIComponent(name)}`;

/** An error response. The status is 0 if the node did not respond. */
export class ApiError extends Error {
  constructor(status, problem) {
    super(problem?.detail ?? problem?.message ?? `Unexpected response with status ${status}`);
    this.status = status;
    this.problem = problem ?? {};
    this.isTransient = status === 0 || status === 429 || (status >= 500 && status !== 501);
  }
}

export const savedToken = () => sessionStorage.getItem(TOKEN_KEY);

/** Use another token in this tab, or none. Reloading discards the previous caller's data. */
export function switchToken(token) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
}

/**
 * Send a request and return the parsed response. A `body` that is not a string is sent as JSON.
 * A read waits for the caller's request quota, because a page with several reads would fail as a whole.
 * If the node warns that the response is incomplete, its field `incomplete` has that warning.
 */
export async function request(method, path, options = {}) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await send(method, path, options);
    } catch (error) {
      const isThrottledRead = error.status === 429 && method === "GET" && !options.token;
      if (!isThrottledRead || attempt === THROTTLED_ATTEMPTS_MAX) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, THROTTLED_PAUSE_MS * (0.5 + Math.random())));
  }
}

async function send(method, path, options) {
  const { query = {}, body, headers, signal, token = savedToken(), decode = parse } = options;
  const init = {
    method,
    cache: "no-store",
    signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), signal].filter(Boolean)),
    body: typeof body === "object" ? stringify(body) : body,
    headers: new Headers({
      Accept: "application/json",
      ...(token && { Authorization: `Bearer ${token}` }),
      ...(body && { "Content-Type": "application/json" }),
      ...headers,
    }),
  };
  let response, text;
  try {
    response = await fetch(`../${path}${queryString(query)}`, init);
    text = await response.text();
  } catch {
    signal?.throwIfAborted();
    const outcome = method === "GET" ? "none" : "unknown";
    throw new ApiError(0, { detail: "The node did not respond", outcome });
  }
  if (response.status === 204) return null;
  // A proxy may respond with an HTML page.
  const result = response.headers.get("Content-Type")?.includes("json") ? decode(text) : null;
  const incomplete = response.headers.get("Sprawl-Warning")?.split(", ").find((one) => one.includes(" incomplete: "));
  if (response.ok && result) return incomplete ? { ...result, incomplete } : result;
  if (response.status === 401 && path !== "v1/whoami") {
    dispatchEvent(new Event("sprawl:unauthorized"));
  }
  throw new ApiError(response.status, result);
}

export const get = (path, query, signal) => request("GET", path, { query, signal });
export const post = (path, body = {}) => request("POST", path, { body });

/** Like `get`, but return null for a 404. */
export async function find(path, signal) {
  try {
    return await get(path, {}, signal);
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** Fill one page of "topics" or "subscriptions". The node bounds its scan, so it may return less. */
export async function list(kind, { limit, page, ...filter }, signal) {
  const items = [];
  let next = page;
  let incomplete;
  do {
    const query = { ...filter, limit: limit - items.length, page_token: next };
    const response = await get(`v1/${kind}`, query, signal);
    items.push(...response[kind]);
    next = response.next_page_token;
    incomplete ??= response.incomplete;
  } while (next && items.length < limit);
  return { items, next, incomplete };
}
