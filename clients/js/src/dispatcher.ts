import { KeyBudget } from "./key-budget.js";
import type { Publisher, PublishOptions } from "./publisher.js";
import { TopicSender } from "./topic-sender.js";
import type { Delivery } from "./partition-queue.js";

// Senders kept before idle ones are evicted.
const SENDERS_MAX = 8_192;

/**
 * The topic senders of a client. A partition tracks a limited number of producer ids, so all
 * producers of the client share these senders and their ids.
 */
export class Dispatcher {
  // In order of last use.
  readonly #senders = new Map<string, TopicSender>();
  readonly #keyBudget = new KeyBudget();

  constructor(readonly publisher: Publisher) {}

  /** Queues messages behind the earlier ones of the same topic and durability. */
  submit(topic: string, durability: PublishOptions["durability"], deliveries: Delivery[]): void {
    const name = `${durability} ${topic}`;
    const sender =
      this.#senders.get(name) ?? new TopicSender(this.publisher, topic, durability, this.#keyBudget);
    this.#senders.delete(name);
    for (const [oldestName, oldest] of this.#senders) {
      if (this.#senders.size < SENDERS_MAX || !oldest.isIdle) break;
      this.#senders.delete(oldestName);
    }
    this.#senders.set(name, sender);
    this.#keyBudget.record(deliveries.length);
    sender.enqueue(deliveries);
  }

  invalidateMetadata(topic: string): void {
    for (const sender of this.#senders.values()) {
      if (sender.topic === topic) sender.invalidateMetadata();
    }
  }
}
