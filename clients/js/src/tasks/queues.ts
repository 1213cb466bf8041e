/** Names and creates the queues of an application. A queue is a topic and a subscription with the same name. */
import type { Client } from "../client.js";
import { hasCode, SprawlError } from "../errors.js";
import type { JobScope } from "../job-status.js";
import type { JsonCall } from "../raw-call.js";
import type { SubscriptionSettings } from "../settings.js";
import { subscriptionPath } from "../subscriptions.js";
import type { SubscriptionConfig } from "../subscriptions.js";
import { checkName, TASK_HEADER } from "./definition.js";

// Workers apply the attempt limit of each task.
const SETTINGS: SubscriptionSettings = { from: "earliest", history: true, order: "none", fair: true, max_attempts: 0 };

export class Queues {
  readonly #declarations = new Map<string, Promise<JobScope>>();

  constructor(
    readonly appName: string,
    readonly getClient: () => Client,
  ) {}

  subscriptionOf(queue: string): string {
    return `${this.appName}.${checkName("queue", queue)}`;
  }

  /** Creates a queue on its first use, and returns the client and how a request about a job names the queue. */
  async open(name: string): Promise<{ client: Client; scope: JobScope }> {
    const client = this.getClient();
    if (!this.#declarations.has(name)) this.#declarations.set(name, this.#declare(client, name));
    return { client, scope: await this.#declarations.get(name)! };
  }

  async #declare(client: Client, name: string): Promise<JobScope> {
    try {
      await declareQueue(client.call.bind(client), name);
      return { subscription: name };
    } catch (error) {
      // The caller may only publish. A worker creates the subscription, which starts at the first message.
      if (error instanceof SprawlError && error.status === 403) return { topic: name };
      this.#declarations.delete(name);
      throw error;
    }
  }
}

/** Creates a queue unless it exists, so that an operator's edits survive. */
export async function declareQueue(call: JsonCall, name: string): Promise<void> {
  const path = subscriptionPath(name);
  const found = await call("GET", path).catch(ignoring("subscription_not_found"));
  if (found) {
    const { topics } = (found as { config: SubscriptionConfig }).config;
    if (topics.includes(name)) return;
    const cause = `subscription ${name} reads ${topics.join(", ")}, so it cannot be a task queue`;
    const detail = `${cause}; choose another name for the application or the queue`;
    throw new SprawlError({ code: "subscription_conflict", status: 409, detail });
  }
  await checkTopicIsUnused(call, name);
  await call("PUT", `/v1/topics/${name}`, { retention: { acknowledged: true } });
  await call("PUT", path, { topics: [name], ...SETTINGS }).catch(ignoring("subscription_conflict"));
}

/** Rejects a topic that has other messages than jobs, because a worker would remove them. */
async function checkTopicIsUnused(call: JsonCall, name: string): Promise<void> {
  const path = `/v1/topics/${name}/messages?from=earliest&limit=1`;
  const page = await call("GET", path).catch(ignoring("topic_not_found"));
  const [oldest] = (page as { messages: { headers?: object }[] } | undefined)?.messages ?? [];
  if (!oldest || TASK_HEADER in (oldest.headers ?? {})) return;
  const cause = `topic ${name} has messages that are not jobs of tasks, so it cannot be a task queue`;
  const detail = `${cause}; choose another name for the application or the queue, or purge the topic`;
  throw new SprawlError({ code: "subscription_conflict", status: 409, detail });
}

/** Returns a rejection handler that rethrows every error but those with this code. */
export function ignoring(code: string): (error: unknown) => undefined {
  return (error) => {
    if (!hasCode(error, code)) throw error;
  };
}
