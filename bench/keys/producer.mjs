// Prints a producer's rate in each interval: node producer.mjs PORT INTERVALS SECONDS_EACH
import { Client } from "../../clients/js/dist/node.js";

const PAYLOAD = "x".repeat(128);
const FLUSH_EVERY = 10_000;

const [port, intervals, seconds] = process.argv.slice(2).map(Number);
const client = new Client(`127.0.0.1:${port}`);
const producer = client.producer();
const rates = [];
while (rates.length < intervals) {
  const began = performance.now();
  let count = 0;
  for (; performance.now() - began < seconds * 1000; count += FLUSH_EVERY) {
    for (let sent = 0; sent < FLUSH_EVERY; sent++) producer.publish("t", PAYLOAD);
    await producer.flush();
  }
  rates.push((count * 1000) / (performance.now() - began));
}
await client.close();
console.log(JSON.stringify(rates));
