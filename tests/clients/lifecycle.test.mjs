// Run by test_javascript_lifecycle.py, with --expose-gc and a node at SPRAWL_URL.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { Client } from "../../clients/js/dist/node.js";
import { TokenSource } from "../../clients/js/dist/token.js";

function connect(context) {
  const client = new Client(process.env.SPRAWL_URL);
  context.after(() => client.close());
  return client;
}

const endings = {
  "is stopped before it runs": (worker) => worker.stop(),
  "is stopped while it runs": (worker) => Promise.all([worker.run(), worker.stop()]),
  fails: (worker) => assert.rejects(worker.run(), { code: "subscription_not_found" }),
};

for (const [name, end] of Object.entries(endings)) {
  test(`the client releases a worker that ${name}`, async (context) => {
    const client = connect(context);
    const reference = new WeakRef(client.worker("missing", () => {}));
    await end(reference.deref());
    await setImmediate();
    globalThis.gc();
    assert.equal(reference.deref(), undefined);
  });
}

test("an update delivers the backlog of an added topic, and close stops the worker", async (context) => {
  const client = connect(context);
  await client.call("PUT", "/v1/topics/jobs", { retention: { acknowledged: true } });
  await client.call("PUT", "/v1/subscriptions/updated", { topics: ["other"] });
  const { id } = await client.publish("jobs", "backlog");
  let running;
  const job = await new Promise((handle) => {
    running = client.worker("updated", handle, { topics: ["other", "jobs"], update: true }).run();
  });
  assert.equal(job.id, id);
  await client.close();
  await running;
});

test("a worker does not take the jobs of other topics", async (context) => {
  const client = connect(context);
  await client.call("PUT", "/v1/subscriptions/taken", { topics: ["payments"] });
  const running = client.worker("taken", () => {}, { topics: ["emails"] }).run();
  await assert.rejects(running, { code: "subscription_conflict", message: /reads payments, not emails/ });
});

test("a token function times out after 20 s, and is then called again", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const results = [new Promise(() => {}), "fresh"];
  const source = new TokenSource(() => results.shift());
  const errors = [];
  for (const call of [source.get(), source.get()]) call.catch((error) => errors.push(error));
  context.mock.timers.tick(19_999);
  await setImmediate();
  assert.deepEqual(errors, []);
  context.mock.timers.tick(1);
  await setImmediate();
  assert.deepEqual(errors.map((error) => error.code), ["unauthenticated", "unauthenticated"]);
  assert.match(errors[0].message, /did not return within 20000 ms/);
  assert.equal(await source.get(), "fresh");
});

test("the old token stays in use if its renewal times out", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout", "Date"] });
  const results = ["old", new Promise(() => {})];
  const source = new TokenSource(() => results.shift());
  await source.get();
  context.mock.timers.tick(60_000);
  const renewal = source.get();
  context.mock.timers.tick(20_000);
  assert.deepEqual([await renewal, results], ["old", []]);
});

async function readAll(client, topic) {
  const messages = [];
  for await (const message of client.read(topic, { follow: false })) messages.push(message);
  return messages;
}

test("a producer copies a message at the call, and applies toJSON", async (context) => {
  const client = connect(context);
  const message = { data: Buffer.from("a"), key: { toJSON: () => "k" }, headers: { at: new Date(0) } };
  const receipt = client.producer().publish("copied", message);
  message.data.fill(0);
  message.headers.at = "changed";
  await receipt;
  const [{ text, key, headers }] = await readAll(client, "copied");
  assert.deepEqual([text, key, headers], ["a", "k", { at: "1970-01-01T00:00:00.000Z" }]);
});

test("each producer has its own capacity and errors, and close flushes it", async (context) => {
  const client = connect(context);
  const [failing, other] = [client.producer({ maxPending: 1 }), client.producer()];
  failing.publish("shared", { data: "", at: "tomorrow" });
  assert.throws(() => failing.publish("shared", ""), { code: "queue_full" });
  other.publish("shared", "a");
  await other.flush();
  await assert.rejects(failing.flush(), { code: "invalid_member" });
  failing.publish("shared", "b");
  await client.close();
  assert.deepEqual((await readAll(connect(context), "shared")).map(({ text }) => text), ["a", "b"]);
});

test("a transport without sendBinary gets only text", async () => {
  const bodies = [];
  const send = async ({ url, method, headers, body }) => {
    bodies.push(typeof body);
    const response = await fetch(url, { method, headers, body });
    return { status: response.status, body: await response.text() };
  };
  const client = new Client(process.env.SPRAWL_URL, { transport: { send } });
  const { offset } = await client.producer().publish("text", Uint8Array.of(255));
  assert.deepEqual([offset, bodies], [0, ["string"]]);
});

for (const days of [-1, 1]) {
  test(`messages have the node's time if the local clock is off by ${days} day`, async (context) => {
    const { now } = Date;
    context.mock.method(Date, "now", () => now() + days * 86_400_000);
    const client = connect(context);
    const receipt = await client.producer().publish(`clock${days}`, "");
    const [{ timestamp }] = await readAll(client, `clock${days}`);
    assert.ok(Math.abs(timestamp - new Date(receipt.timestamp)) < 60_000);
  });
}

/** Returns a producer's view of a topic, with a manual clock and a hook that replaces responses. */
async function interceptTopic(context, name, partitions) {
  const admin = connect(context);
  const topic = { nowMs: 0, requests: [], intercept: () => {} };
  context.mock.method(performance, "now", () => topic.nowMs);
  const send = async ({ url, method, headers, body }) => {
    const kind = method === "GET" ? "metadata" : typeof body === "string" ? "json" : "binary";
    topic.requests.push(kind);
    const replaced = await topic.intercept(kind, Number(new URL(url).searchParams.get("partition")));
    if (replaced) return replaced;
    const response = await fetch(url, { method, headers, body });
    return { status: response.status, body: await response.text() };
  };
  const producer = new Client(process.env.SPRAWL_URL, { transport: { send, sendBinary: send } }).producer();
  topic.configure = (config) => admin.call("PUT", `/v1/topics/${name}`, config);
  topic.produce = (count) => {
    topic.requests = [];
    const publish = (_, n) => producer.publish(name, { data: "", key: `${n}` }).catch((error) => error);
    return Promise.all(Array.from({ length: count }, publish));
  };
  await topic.configure({ partitions });
  return topic;
}

const UNAVAILABLE = { status: 503, body: "" };
const THROTTLED = { status: 429, body: "" };

test("without a metadata refresh, a producer uses its cache and then JSON", async (context) => {
  const topic = await interceptTopic(context, "stale", 1);
  await topic.produce(1);
  topic.intercept = (kind) => kind === "metadata" && ((topic.nowMs += 2_000), UNAVAILABLE);
  const steps = [[10_000, "metadata", "binary"], [13_000, "binary"], [29_000, "metadata", "json"]];
  for (const [nowMs, ...requests] of steps) {
    topic.nowMs = nowMs;
    assert.ok((await topic.produce(1))[0].id);
    assert.deepEqual(topic.requests, requests);
  }
});

test("a partition's timeout fails only its own messages", async (context) => {
  const topic = await interceptTopic(context, "outage", 20);
  const partitions = (await topic.produce(200)).map(({ partition }) => partition);
  topic.intercept = (kind, partition) =>
    kind === "binary" && partition === partitions[0] && ((topic.nowMs += 30_000), UNAVAILABLE);
  const failed = (await topic.produce(200)).map((result) => result instanceof Error);
  assert.deepEqual(failed, partitions.map((partition) => partition === partitions[0]));
});

test("the messages behind a slow batch use added partitions", async (context) => {
  const topic = await interceptTopic(context, "slow", 20);
  topic.intercept = async (kind) => {
    if (kind !== "binary") return;
    topic.nowMs += 6_000;
    await topic.configure({ partitions: 21 });
  };
  const receipts = await topic.produce(2_000);
  assert.ok(receipts.some(({ partition }) => partition === 20));
});

test("bisection completes if every request is slow", async (context) => {
  const topic = await interceptTopic(context, "bisected", 1);
  topic.intercept = (kind) =>
    kind === "binary" && ((topic.nowMs += 6_000), { status: 413, body: '{"code":"too_large"}' });
  assert.deepEqual((await topic.produce(4)).map(({ offset }) => offset), [0, 1, 2, 3]);
});

test("sparse batches share a JSON request, but only at a low message rate", async (context) => {
  const topic = await interceptTopic(context, "sparse", 8);
  await topic.produce(12);
  assert.deepEqual(topic.requests, ["metadata", "json"]);
  await topic.produce(2_000);
  await topic.produce(12);
  assert.ok(!topic.requests.includes("json"));
  topic.nowMs += 20_000;
  await topic.produce(12);
  assert.deepEqual(topic.requests, ["metadata", "json"]);
});

test("a throttled batch that may be stored keeps its sequence", async (context) => {
  const topic = await interceptTopic(context, "throttled", 1);
  const responses = [UNAVAILABLE, THROTTLED];
  topic.intercept = (kind) => kind === "binary" && responses.shift();
  await topic.produce(1);
  assert.deepEqual(topic.requests, ["metadata", "binary", "binary", "binary"]);
  await topic.produce(1);
  assert.deepEqual(topic.requests, ["json"]);
});

test("cancel takes the topic of an id that several topics have", async (context) => {
  const client = connect(context);
  const ids = {};
  for (const topic of ["ship", "remind"]) {
    await client.call("PUT", `/v1/subscriptions/${topic}`, { topics: [topic] });
    ids[topic] = (await client.publish(topic, { data: "job", idempotencyKey: "order-1" })).id;
  }
  await assert.rejects(client.cancel("order-1"), { code: "ambiguous_message_id" });
  const preview = await client.cancel("order-1", { topic: "ship", dryRun: true });
  assert.deepEqual([preview.dry_run, preview.effects.map(({ name }) => name)], [true, ["ship"]]);
  const { id, cancelled } = await client.cancel("order-1", { topic: "ship" });
  assert.deepEqual([id, cancelled], [ids.ship, true]);
});

test("a client without a URL rejects another address in SPRAWL_URL", async () => {
  await Client.fromEnv().close();
  assert.throws(() => new Client(), /SPRAWL_URL names another address; use Client.fromEnv/);
});
