// Run by test_javascript_lifecycle.py, with a node at SPRAWL_URL.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../clients/js/dist/node.js";
import { xxh3Partitioner } from "../../clients/js/dist/partitioner.js";

const UNAVAILABLE = { code: "no_leader", status: 503, retryable: true, outcome: "none" };

/** Returns a producer for a new topic, whose partitions in `down` respond as if they had no leader. */
async function setUp(context, topic, partitions, down) {
  const forward = async (request) => {
    const response = await fetch(request.url, request);
    return { status: response.status, body: await response.text() };
  };
  const state = { rejectedCount: 0 };
  const send = async (request) => {
    const partition = /(?:partition|leader_of)=(\d+)/.exec(request.url)?.[1];
    if (down.has(Number(partition))) {
      if (request.method === "POST") state.rejectedCount++;
      return { status: 503, body: JSON.stringify(UNAVAILABLE) };
    }
    if (request.method !== "POST" || partition) return forward(request);
    const { messages } = JSON.parse(request.body);
    const isDown = (message) => down.has(xxh3Partitioner(message.key ?? message.idempotency_key, partitions));
    const stored = messages.filter((message) => !isDown(message));
    state.rejectedCount += messages.length - stored.length;
    const response = stored.length && (await forward({ ...request, body: JSON.stringify({ messages: stored }) }));
    const receipts = response ? JSON.parse(response.body).results : [];
    const results = messages.map((message) => (isDown(message) ? UNAVAILABLE : receipts.shift()));
    return { status: 200, body: JSON.stringify({ results }) };
  };
  // A message that waited for an unavailable partition would exceed the test's timeout.
  const client = new Client(process.env.SPRAWL_URL, { transport: { send, sendBinary: send }, timeoutMs: 600_000 });
  const producer = client.producer();
  context.after(() => (producer.abort(), client.close()));
  await client.call("PUT", `/v1/topics/${topic}`, { partitions, partitioner: "xxh3" });
  const keyOf = (partition) => {
    for (let n = 0; ; n++) if (xxh3Partitioner(`${n}`, partitions) === partition) return `${n}`;
  };
  const publish = (partition, count = 1) => {
    const key = keyOf(partition);
    return Promise.all(Array.from({ length: count }, () => producer.publish(topic, { data: "", key })));
  };
  const untilRejected = async () => {
    while (!state.rejectedCount) await sleep(5);
  };
  return { client, producer, keyOf, publish, untilRejected };
}

const OPTIONS = { timeout: 30_000 };
const offsets = (receipts) => receipts.flat().map(({ offset }) => offset);

for (const [format, count] of [["binary", 10], ["json", 1]]) {
  test(`an unavailable partition delays only its own ${format} messages`, OPTIONS, async (context) => {
    const down = new Set([1]);
    const { publish } = await setUp(context, `down-${format}`, 3, down);
    const delayed = [];
    for (let round = 0; round < 3; round++) {
      delayed.push(publish(1, count));
      await Promise.all([publish(0, count), publish(2, count)]);
    }
    down.clear();
    assert.deepEqual(offsets(await Promise.all(delayed)), [...Array(3 * count).keys()]);
  });
}

test("unavailable partitions do not use up the concurrent requests", OPTIONS, async (context) => {
  const down = new Set(Array.from({ length: 20 }, (_, index) => index + 1));
  const { publish } = await setUp(context, "many-down", 22, down);
  const delayed = [...down].map((partition) => publish(partition, 10));
  await publish(21, 10);
  down.clear();
  await Promise.all(delayed);
});

test("messages without a key avoid an unavailable partition", OPTIONS, async (context) => {
  const down = new Set([1]);
  const { producer, publish, untilRejected } = await setUp(context, "keyless", 3, down);
  const delayed = publish(1);
  await untilRejected();
  for (const length of [30, 1, 2, 3, 4, 5]) {
    await Promise.all(Array.from({ length }, () => producer.publish("keyless", "")));
  }
  down.clear();
  await delayed;
});

test("metadata comes from another leader while partition 0 is unavailable", OPTIONS, async (context) => {
  const down = new Set([0]);
  const { publish } = await setUp(context, "first-down", 2, down);
  const delayed = publish(0, 10);
  await publish(1, 10);
  await publish(1, 10);
  down.clear();
  await delayed;
});

test("a key that moves to an added partition waits for its earlier messages", OPTIONS, async (context) => {
  const down = new Set([1]);
  const { client, producer, untilRejected } = await setUp(context, "grown", 2, down);
  let n = 0;
  while (xxh3Partitioner(`${n}`, 2) !== 1 || xxh3Partitioner(`${n}`, 3) !== 2) n++;
  const order = [];
  const publish = (data) => producer.publish("grown", { data, key: `${n}` }).then((r) => order.push([data, r.partition]));
  publish("a");
  await untilRejected();
  publish("b");
  await client.call("PUT", "/v1/topics/grown", { partitions: 3 });
  publish("c");
  await sleep(50);
  down.clear();
  await producer.flush();
  assert.deepEqual(order, [["a", 1], ["b", 2], ["c", 2]]);
});
