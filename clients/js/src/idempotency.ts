const IDEMPOTENT_METHODS = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"];
const IDEMPOTENT_POSTS = [
  /^\/v1\/subscriptions\/[^/]+:(ack|nack|extend|term|pause|resume)$/,
  /^\/v1\/messages\/[^/]+:(cancel|promote)$/,
  /^\/v1\/topics\/[^/]+\/replies:receive$/,
  /^\/v1\/tickets$/,
];

/** Returns whether sending a request twice has the same effect as sending it once. */
export function isIdempotentRoute(method: string, path: string): boolean {
  const [route = ""] = path.split("?");
  return IDEMPOTENT_METHODS.includes(method) || IDEMPOTENT_POSTS.some((pattern) => pattern.test(route));
}
