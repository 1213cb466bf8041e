/** Names and creates the queues of an application. A queue is a topic and a subscription with the same name. */
import type { Client } from "../client.js";
import { hasCode, SprawlError } from "../errors.js";
import type { JsonCall } from "../raw-call.js";
import type { SubscriptionSettings } from "../settings.js";
import { subscriptionPath } from "../subscriptions.js";
import { checkName } from "./definition.js";

// Workers apply the attempt limit of each task.
const SETTINGS: SubscriptionSettings = { from: "earliest", history: true, order: "none", fair: true, max_attempts: 0 };

export class Queues {
  readonly #declarations = new Map<string, Promise<void>>();

  constructor(
    readonly appName: string,
    readonly getClient: () => Client,
  ) {}

  subscriptionOf(queue: string): string {
    return `${this.appName}.${checkName("queue", queue)}`;
  }

  /** Creates a queue on its first use, and returns the client. */
  async open(name: string): Promise<Client> {
    const client = this.getClient();
    const declare = () =>
      declareQueue(client.call.bind(client), name).catch((error: unknown) => {
        // A caller may only have the right to publish. A worker then creates the subscription.
        if (error instanceof SprawlError && error.status === 403) return;
        this.#declarations.delete(name);
        throw error;
      });
    if (!this.#declarations.has(name)) this.#declarations.set(name, declare());
    await this.#declarations.get(name);
    return client;
  }
}

/** Creates a queue unless it exists, so that an operator's edits survive. */
export async function declareQueue(call: JsonCall, name: string): Promise<void> {
  const path = subscriptionPath(name);
  if (await call("GET", path).catch(ignoring("subscription_not_found"))) return;
  await call("PUT", `/v1/topics/${name}`, { retention: { acknowledged: true } });
  await call("PUT", path, { topics: [name], ...SETTINGS }).catch(ignoring("subscription_conflict"));
}

/** Returns a rejection handler that rethrows every error but those with this code. */
export function ignoring(code: string): (error: unknown) => undefined {
  return (error) => {
    if (!hasCode(error, code)) throw error;
  };
}
