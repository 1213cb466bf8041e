// Run by test_javascript_lifecycle.py, with a node at SPRAWL_URL.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../clients/js/dist/node.js";
import { PrefetchWindow } from "../../clients/js/dist/prefetch.js";

async function createQueue(context) {
  const client = new Client(process.env.SPRAWL_URL);
  context.after(() => client.close());
  const name = randomUUID();
  const path = `/v1/subscriptions/${name}`;
  await client.call("PUT", path, { topics: [name], lease_s: 3600, retry: [0] });
  const errors = [];
  return {
    client,
    errors,
    path,
    publish: async (text, options) => (await client.publish(name, text, options)).id,
    state: (id) => client.call("GET", `${path}/messages/${id}`),
    pullAttempts: async (wait_s = 10) => (await client.call("POST", `${path}:pull`, { wait_s })).messages.map((one) => one.attempt),
    start(handler, options) {
      const worker = client.worker(name, handler, { onError: (error) => errors.push(error), ...options });
      void worker.run();
      return worker;
    },
  };
}

async function until(condition) {
  for (const endMs = Date.now() + 30_000; !(await condition()); await sleep(20)) assert(Date.now() < endMs, String(condition));
}

test("a cancellation aborts a signal that many calls share, and the job is not retried", async (context) => {
  const queue = await createQueue(context);
  const [warnings, reasons] = [[], []];
  process.on("warning", (warning) => warnings.push(warning));
  const id = await queue.publish("job");
  queue.start(async (job) => {
    job.progress({ done: 1 });
    job.progress({ done: 2 });
    const calls = Array.from({ length: 20 }, () => sleep(600_000, null, { signal: job.signal }));
    await Promise.all(calls).finally(() => reasons.push(job.stopReason));
  });
  await until(async () => (await queue.state(id)).progress?.done === 2);
  assert.equal((await queue.client.cancel(id)).stopping, true);
  const cancelledMs = Date.now();
  await until(async () => (await queue.state(id)).state === "cancelled");
  // The guarantee is two seconds. The rest allows for a busy test machine.
  assert(Date.now() - cancelledMs < 4_000);
  assert.deepEqual([reasons, warnings, queue.errors], [["cancelled"], [], []]);
});

test("a handler that finishes after its cancellation is acknowledged", async (context) => {
  const queue = await createQueue(context);
  const id = await queue.publish("job");
  queue.start((job) => queue.client.cancel(id).then(() => until(() => job.isStopping)));
  await until(async () => (await queue.state(id)).state === "acknowledged");
});

test("a cancelled handler that ignores its signal still times out", async (context) => {
  const queue = await createQueue(context);
  const [id, next] = [await queue.publish("hangs"), await queue.publish("next")];
  const hung = Promise.withResolvers();
  queue.start((job) => job.id === id && queue.client.cancel(id).then(() => hung.promise), { timeoutMs: 2_500 });
  await until(async () => (await queue.state(next)).state === "acknowledged");
  await until(async () => (await queue.state(id)).state === "cancelled");
  hung.resolve();
});

test("an abort listener cannot settle a job that has timed out", async (context) => {
  const queue = await createQueue(context);
  const id = await queue.publish("job");
  queue.start((job) => job.attempt > 1 || new Promise(() => (job.signal.onabort = () => job.term("too late"))), { timeoutMs: 50 });
  await until(async () => (await queue.state(id)).state === "acknowledged");
});

test("invalid progress is reported once, and the job runs once", async (context) => {
  const queue = await createQueue(context);
  const ids = [await queue.publish("big"), await queue.publish("bigint")];
  const attempts = [];
  queue.start((job) => {
    attempts.push(job.attempt);
    for (let count = 0; count < 2; count++) job.progress(job.text === "big" ? "é".repeat(512) : 1n);
  });
  await until(async () => (await queue.state(ids[1])).state === "acknowledged");
  assert.deepEqual([attempts, queue.errors.length], [[1, 1], 2]);
  assert.match(queue.errors[0].message, /1026 bytes as JSON/);
});

for (const action of ["cancel", "pause"]) {
  test(`a prefetched job does not start after a ${action}`, async (context) => {
    // On a busy machine, the buffer would be released before the test has acted.
    context.mock.method(PrefetchWindow.prototype, "holdMs", () => 60_000);
    context.mock.getter(PrefetchWindow.prototype, "size", () => 5);
    context.mock.getter(PrefetchWindow.prototype, "uncheckedMs", () => 50);
    const queue = await createQueue(context);
    const ids = [await queue.publish("a"), await queue.publish("b"), await queue.publish("c")];
    const [started, first] = [[], Promise.withResolvers()];
    queue.start((job) => started.push(job.text) && first.promise);
    await until(async () => (await queue.state(ids[1])).state === "leased");
    await (action === "cancel" ? queue.client.cancel(ids[1]) : queue.client.call("POST", `${queue.path}:pause`));
    await sleep(60);
    first.resolve();
    await until(async () => !(await queue.client.call("GET", queue.path)).in_flight);
    assert.deepEqual([started, queue.errors], [action === "cancel" ? ["a", "c"] : ["a"], []]);
    assert.equal((await queue.state(ids[1])).state, action === "cancel" ? "cancelled" : "waiting");
  });
}

test("a handler that stops for a shutdown releases its job at once", async (context) => {
  const queue = await createQueue(context);
  await queue.publish("job");
  const started = Promise.withResolvers();
  const worker = queue.start(async (job) => {
    for (started.resolve(job); ; await sleep(10)) job.throwIfStopping();
  });
  const job = await started.promise;
  await worker.stop();
  assert.deepEqual([job.stopReason, await queue.pullAttempts(), queue.errors], ["shutdown", [1], []]);
});

for (const exiting of [false, true]) {
  test(`the job of a handler that ignores its signal is released when ${exiting ? "the process" : "it"} ends`, async (context) => {
    const warn = context.mock.method(console, "warn", () => {});
    const queue = await createQueue(context);
    await queue.publish("job");
    const [started, ended] = [Promise.withResolvers(), Promise.withResolvers()];
    const worker = queue.start(() => started.resolve() ?? ended.promise, { drainTimeoutMs: 0 });
    await started.promise;
    await worker.stop({ exiting });
    if (!exiting) {
      assert.deepEqual([await queue.pullAttempts(0), warn.mock.callCount()], [[], 1]);
      ended.resolve();
    }
    assert.deepEqual(await queue.pullAttempts(), [1]);
  });
}
