/** Keeps `Client.call` from repeating a change, or storing a message unencrypted. */
import type { CallOptions } from "./caller.js";
import { encryptSchedule } from "./encrypted-messages.js";
import type { Encryption } from "./encryption.js";
import { invalid } from "./errors.js";
import { randomHex } from "./message.js";

const PUBLISH = /^POST \/v1\/(transactions|topics\/.+\/messages)$/;
const LEGACY_PUBLISH = /^POST \/publish$/;
const REPLY = /^PUT \/v1\/topics\/.+\/replies\//;
const JOB_BATCH = /^PUT \/v1\/job-batches\//;
const SCHEDULE = /^PUT \/v1\/schedules\//;
const SCHEDULE_RUN = /^POST \/v1\/schedules\/[^/]+:run$/;
const IDEMPOTENT = [
  /^POST \/v1\/schedules\/[^/]+:(pause|resume)$/,
  /^(GET|HEAD|OPTIONS|PUT|PATCH|DELETE) /,
  /^POST \/v1\/subscriptions\/[^/]+:(ack|nack|extend|term|pause|resume)$/,
  /^POST \/v1\/messages\/.+:(cancel|promote)$/,
  /^POST \/v1\/job-batches\/.+:(cancel|resume)$/,
  /^POST \/v1\/(tickets|topics\/[^/]+\/replies:receive)$/,
];

/** Sends a request to a JSON route, like `Client.call`. */
export type JsonCall = (method: string, path: string, body?: unknown) => Promise<unknown>;

/** Returns the body, headers and retry policy for a request to any route. */
export async function prepareCall(
  encryption: Encryption | undefined,
  method: string,
  path: string,
  body: unknown,
): Promise<CallOptions> {
  const route = `${method.toUpperCase()} ${normalize(path)}`;
  // The request is encoded after an await, by which time the caller may have reused its object.
  const text = JSON.stringify(body);
  body = text === undefined ? undefined : JSON.parse(text);
  if (encryption) {
    if ([PUBLISH, LEGACY_PUBLISH, REPLY, JOB_BATCH].some((pattern) => pattern.test(route))) {
      throw invalid("call() does not encrypt messages; use publish(), transaction(), submitBatch() or a worker");
    }
    if (SCHEDULE.test(route)) return { body: await encryptSchedule(encryption, body) };
  }
  if (PUBLISH.test(route)) return { body, headers: { "Idempotency-Key": randomHex(16) }, isPublish: true };
  if (SCHEDULE_RUN.test(route)) return { body, headers: { "Idempotency-Key": randomHex(16) }, isIdempotent: true };
  if (!LEGACY_PUBLISH.test(route)) return { body, isIdempotent: IDEMPOTENT.some((one) => one.test(route)) };
  // This route deduplicates by the id in the body.
  const message = JSON.parse(JSON.stringify(body ?? null)) as { id?: unknown } | null;
  return { body: { ...message, id: message?.id || randomHex(16) } };
}

/** Resolves dot segments and escapes, and removes the query and redundant slashes. */
function normalize(path: string): string {
  return new URL(`http://localhost${path}`).pathname
    .replace(/%([0-7][0-9a-f])/gi, (_, hex: string) => String.fromCharCode(parseInt(hex, 16)))
    .replace(/\/(?=\/|$)/g, "");
}
