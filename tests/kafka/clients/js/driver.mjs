// Drives KafkaJS. ../drivers.py describes the commands.
import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const [command, brokers, topic, ...options] = process.argv.slice(2);
// The default logger writes to standard output, which carries the results.
const logCreator = () => (entry) => console.error(JSON.stringify(entry.log));
const kafka = new kafkajs.Kafka({ brokers: brokers.split(","), logCreator });

async function produce(codec) {
  const messages = [];
  for await (const line of createInterface({ input: process.stdin })) {
    const [timestamp, key, value, ...rest] = line.split("\t").map((f) => (f === "NULL" ? null : f));
    const headers = {};
    for (let i = 0; i < rest.length; i += 2) (headers[rest[i]] ??= []).push(rest[i + 1]);
    messages.push({ timestamp, key, value, headers });
  }
  const producer = kafka.producer();
  await producer.connect();
  const compression = kafkajs.CompressionTypes[codec.toUpperCase()];
  for (const batch of await producer.send({ topic, messages, compression })) {
    console.log(`${batch.partition}\t${batch.baseOffset}`);
  }
  await producer.disconnect();
}

async function consume(groupId, count) {
  const consumer = kafka.consumer({ groupId });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await new Promise((resolve, reject) => {
    const eachMessage = async ({ partition, message }) => {
      const fields = [partition, message.offset, message.timestamp, message.key, message.value];
      for (const [name, values] of Object.entries(message.headers)) {
        for (const value of [values].flat()) fields.push(name, value);
      }
      console.log(fields.map((field) => field ?? "NULL").join("\t"));
      if (--count === 0) setImmediate(resolve);
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

await { produce, consume }[command](...options);
