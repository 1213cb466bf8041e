import { segment } from "./caller.js";
import type { Caller, CallOptions } from "./caller.js";
import { badAnswer, hasCode } from "./errors.js";
import { randomHex } from "./message.js";
import type { PublishOptions, Receipt } from "./publisher.js";
import { encodeBatch } from "./record-batch.js";
import type { BatchRecord, ProducerSequence } from "./record-batch.js";

const EPOCH_MAX = 2 ** 15 - 1;
const SEQUENCE_MODULUS = 2 ** 31;

interface BatchReceipt extends Pick<Receipt, "id" | "timestamp" | "durability"> {
  base_offset: number;
  count: number;
  duplicate?: boolean;
}

/**
 * Sends binary batches to one partition, with the protocol of Kafka's idempotent producer.
 *
 * A retry repeats the batch's sequence. A failure starts a new epoch, so that the node neither
 * mistakes the next batch for the failed one nor stores a late copy of the failed one behind it.
 */
export class PartitionSender {
  readonly #path: string;
  readonly #headers: Record<string, string> = { "Content-Type": "application/x-sprawl-batch" };
  #producer = newProducer();

  constructor(
    readonly caller: Caller,
    readonly topic: string,
    readonly partition: number,
    durability: PublishOptions["durability"],
  ) {
    this.#path = `/v1/topics/${segment(topic, "topic name")}/messages?partition=${partition}`;
    if (durability) this.#headers["Sprawl-Durability"] = durability;
  }

  /** Stores all of the records or none. Calls must not overlap. */
  async send(records: BatchRecord[], options: CallOptions): Promise<Receipt[]> {
    const batch = await this.#append(records, options).catch((error: unknown) => {
      // The partition lacks earlier batches, as after a restore, so it lacks this one too.
      if (hasCode(error, "sequence_gap")) return this.#append(records, options);
      throw error;
    });
    const idPrefix = batch.id.slice(0, batch.id.lastIndexOf("-") + 1);
    return records.map((_, index) => ({
      id: idPrefix + (batch.base_offset + index),
      topic: this.topic,
      partition: this.partition,
      offset: batch.base_offset + index,
      timestamp: batch.timestamp,
      durability: batch.durability && { ...batch.durability },
      duplicate: !!batch.duplicate,
    }));
  }

  async #append(records: BatchRecord[], options: CallOptions): Promise<BatchReceipt> {
    const { id, epoch, sequence } = this.#producer;
    try {
      const attempt = (url: string, leftMs: number) => this.#attempt(records, url, leftMs);
      const receipt = await this.caller.retry(attempt, options);
      this.#producer.sequence = (sequence + records.length) % SEQUENCE_MODULUS;
      return receipt;
    } catch (error) {
      this.#producer = epoch < EPOCH_MAX ? { id, epoch: epoch + 1, sequence: 0 } : newProducer();
      throw error;
    }
  }

  async #attempt(records: BatchRecord[], url: string, leftMs: number): Promise<BatchReceipt> {
    const { clock } = this.caller;
    // Each attempt has a new timestamp, which keeps it close to the append time.
    const body = encodeBatch(records, this.#producer, clock.now());
    const sentMs = Date.now();
    const response = await this.caller.send<{ results?: BatchReceipt[] }>(
      "POST", url + this.#path, body, leftMs, { headers: this.#headers },
    );
    const receipt = response?.results?.[0];
    if (receipt?.count !== records.length) {
      throw badAnswer(`the response does not acknowledge ${records.length} messages`);
    }
    if (!receipt.duplicate) clock.observe(receipt.timestamp, sentMs, 1);
    return receipt;
  }
}

function newProducer(): ProducerSequence {
  return { id: BigInt(`0x${randomHex(8)}`) >> 1n, epoch: 0, sequence: 0 };
}
