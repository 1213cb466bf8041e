import { Dispatcher } from "./dispatcher.js";
import { encryptFields } from "./encrypted-messages.js";
import type { PublishOptions } from "./publisher.js";
import { toRecord } from "./record-batch.js";
import type { Delivery } from "./partition-queue.js";

/** Encrypts the messages of a client's producers before it queues them. Retries resend the same envelopes. */
export class EncryptingDispatcher extends Dispatcher {
  // Web Crypto can finish out of order, so each batch waits for the previous one.
  #previous = Promise.resolve();

  override submit(topic: string, durability: PublishOptions["durability"], deliveries: Delivery[]): void {
    this.#previous = this.#previous.then(async () => {
      const encrypted = await Promise.all(deliveries.map((delivery) => this.#encrypt(delivery)));
      super.submit(topic, durability, encrypted.filter((delivery) => delivery !== undefined));
    });
  }

  async #encrypt(delivery: Delivery): Promise<Delivery | undefined> {
    try {
      const fields = await encryptFields(this.publisher.caller.encryption!, delivery.fields);
      return {
        fields,
        record: toRecord(fields),
        get isSettled() {
          return delivery.isSettled;
        },
        resolve: (receipt) => delivery.resolve(receipt),
        reject: (error) => delivery.reject(error),
      };
    } catch (error) {
      delivery.reject(error);
      return undefined;
    }
  }
}
