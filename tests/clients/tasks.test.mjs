// Run by test_javascript_lifecycle.py, with a node at SPRAWL_URL. task_scenarios.json covers the ends of attempts.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { App, Client, InvalidArguments, RetryAfter } from "../../clients/js/dist/node.js";
import { Queues } from "../../clients/js/dist/tasks/queues.js";
import { defineTask } from "../../clients/js/dist/tasks/definition.js";
import { ScheduleSync } from "../../clients/js/dist/tasks/schedules.js";

const WAIT = { timeoutMs: 60_000 };

/** Returns a new application, with a task that records its argument `text` in `seen`. */
function setUp(context) {
  const app = new App(`app-${randomUUID()}`);
  context.after(() => app.close());
  context.mock.method(console, "warn", () => {});
  const seen = [];
  const note = app.task("note", ({ text }) => (seen.push(text), text));
  const get = (kind) => app.client.call("GET", `/v1/${kind}/${app.name}.default`);
  return { app, seen, note, get };
}

function schemaOf(validate) {
  return { "~standard": { version: 1, vendor: "test", validate } };
}

async function until(condition) {
  while (!(await condition())) await new Promise((resolve) => setTimeout(resolve, 20));
}

test("an enqueue creates the queue, and a worker keeps an operator's edits", async (context) => {
  const { app, note, get } = setUp(context);
  const job = await note.enqueue({ text: "a" });
  const { history, order, fair, max_attempts } = (await get("subscriptions")).config;
  assert.deepEqual([history, order, fair, max_attempts], [true, "none", true, 0]);
  assert.equal((await get("topics")).config.retention.acknowledged, true);
  await app.client.call("PATCH", `/v1/subscriptions/${app.name}.default`, { fair: false });
  void app.worker().run();
  assert.equal(await job.result(WAIT), "a");
  assert.equal(await note.job(job.id).result(WAIT), "a");
  assert.ok(!(await get("subscriptions")).config.fair);
});

test("a subscription of another topic is not a queue", async (context) => {
  const { app, note } = setUp(context);
  await app.client.call("PUT", `/v1/subscriptions/${app.name}.default`, { topics: ["other"] });
  await assert.rejects(note.enqueue({ text: "a" }), /cannot be a task queue/);
  await assert.rejects(app.worker().run(), /cannot be a task queue/);
});

test("a topic with other messages is not a queue", async (context) => {
  const { app, note, get } = setUp(context);
  await app.client.publish(`${app.name}.default`, "an event");
  await assert.rejects(note.enqueue({ text: "a" }), /not jobs of tasks/);
  await assert.rejects(app.worker().run(), /not jobs of tasks/);
  assert.ok(!(await get("topics")).config.retention?.acknowledged);
});

test("a wrong argument publishes nothing", async (context) => {
  const { app, note, get } = setUp(context);
  const issues = [{ message: "too small", path: ["items", { key: 1 }, "count"] }];
  const checked = app.task({ name: "checked", schema: schemaOf(async () => ({ issues })) }, () => {});
  await note.enqueue({ text: "a" });
  await assert.rejects(checked.enqueue({}), new InvalidArguments("checked: too small - at `$.items[1].count`"));
  await assert.rejects(note.enqueue({ text: new Map() }), /InvalidArguments: note: .* Map at \$\.text/);
  for (const args of ["a", ["a"], null, new Date(), { text: NaN }, { text: 1n }]) {
    await assert.rejects(note.enqueue(args), InvalidArguments);
  }
  assert.equal((await get("topics")).messages, 1);
});

test("a schema sees the JSON form, and the function gets its output and the job", async (context) => {
  const { app } = setUp(context);
  const schema = schemaOf(({ due }) => (typeof due === "string" ? { value: { due: new Date(due) } } : { issues: [] }));
  const task = app.task({ name: "year", schema }, ({ due }, job) => [due.getUTCFullYear(), job.id, job.key, job.task]);
  const job = await task.options({ id: "order-17", key: "acme" }).enqueue({ due: new Date(0) });
  void app.worker().run();
  assert.deepEqual(await job.result(WAIT), [1970, "order-17", "acme", "year"]);
});

test("ids, debouncing, delays and priorities decide what runs, and in which order", async (context) => {
  const { app, seen, note } = setUp(context);
  const last = await note.options({ priority: 9 }).enqueue({ text: "low" });
  await note.options({ id: "once" }).enqueue({ text: "once" });
  await note.options({ id: "once" }).enqueue({ text: "once" });
  const first = await note.options({ id: "draft", debounceMs: 3_600_000 }).enqueue({ text: "draft 1" });
  await note.options({ id: "draft", debounceMs: 0 }).enqueue({ text: "draft 2" });
  const delayed = await note.options({ delayMs: 3_600_000 }).enqueue({ text: "never" });
  const timed = await note.options({ at: new Date(Date.now() + 3_600_000) }).enqueue({ text: "never" });
  void app.worker({ maxPrefetch: 0 }).run();
  assert.equal(await first.result(WAIT), "draft 2");
  await last.result(WAIT);
  assert.deepEqual(seen, ["once", "draft 2", "low"]);
  assert.equal((await timed.status()).state, "delayed");
  assert.ok((await delayed.cancel()).cancelled);
  await assert.rejects(delayed.result(WAIT), { code: "handler_failed" });
});

test("retries are spread over the second half of their delay", async (context) => {
  const { app } = setUp(context);
  const task = app.task({ name: "fail", retryMs: [1_000_000] }, () => Promise.reject(new Error("no")));
  const jobs = await Promise.all(Array.from({ length: 20 }, () => task.enqueue()));
  void app.worker({ onError() {} }).run();
  const delaysS = [];
  for (const job of jobs) {
    await until(async () => (await job.status()).history.length);
    const { until: due, history } = await job.status();
    delaysS.push((Date.parse(due) - Date.parse(history[0].ended)) / 1000);
  }
  const [least, most] = [Math.min(...delaysS), Math.max(...delaysS)];
  assert.ok(least > 499 && most < 1001 && most - least > 100, `${delaysS}`);
});

test("the hooks get failures, but no postponement", async (context) => {
  const { app } = setUp(context);
  const [errors, finals] = [[], []];
  const outcomes = [new RetryAfter(0), new RangeError("first"), new RangeError("last")];
  const task = app.task({ name: "fail", maxAttempts: 2, retryMs: [0] }, () => Promise.reject(outcomes.shift()));
  const hooks = { onError: (error) => errors.push(error.message), onFinalFailure: (_, error) => finals.push(error.message) };
  void app.worker({ ...hooks, keepTraceback: true }).run();
  const job = await task.enqueue();
  await assert.rejects(job.result(WAIT), /RangeError: last$/);
  assert.match((await job.status()).history[1].error, /^RangeError: last\n\nTraceback:\n/);
  assert.deepEqual([errors, finals], [["first", "last"], ["last"]]);
});

test("a worker leaves the queues of declared tasks to others", async (context) => {
  const { app, note } = setUp(context);
  const other = await app.declare({ name: "render", queue: "python" }).enqueue({ text: "a" });
  const worker = app.worker();
  assert.equal(worker.name, `${app.name}.default`);
  void worker.run();
  await (await note.enqueue({ text: "a" })).result(WAIT);
  assert.equal((await other.status()).state, "waiting");
});

test("a worker creates its schedules, and reports one that the node rejects", async (context) => {
  const { app, seen } = setUp(context);
  const errors = [];
  app.task({ name: "tick", everyMs: 1000 }, (args) => seen.push(args));
  app.task({ name: "report", cron: "0 9 * * MON", timezone: "Europe/Berlin" }, () => {});
  app.task({ name: "typo", cron: "0 25 * * *" }, () => {});
  void app.worker({ onError: (error) => errors.push(error.message) }).run();
  await until(() => seen.length && errors.length);
  assert.deepEqual(seen[0], {});
  assert.match(errors[0], /cannot update the schedule .*\.typo: .*25/);
  assert.equal((await app.client.call("GET", `/v1/schedules/${app.name}.report`)).timezone, "Europe/Berlin");
  await app.client.call("DELETE", `/v1/schedules/${app.name}.tick`);
});

test("a schedule lasts while any worker confirms it, and its last jobs are cancelled", async (context) => {
  const { app } = setUp(context);
  const { client } = app;
  const queues = new Queues(app.name, () => client);
  const version = (...crons) => new ScheduleSync(queues, crons.map((cron) => defineTask({ name: "report", cron }, () => {})));
  const [old, changed, removed] = [version("@yearly"), version("@monthly"), version()];
  const cronAfter = async (sync, nowS) => {
    assert.deepEqual(await sync.synchronize(nowS), []);
    return client.call("GET", `/v1/schedules/${app.name}.report`).then(({ cron }) => cron, ({ code }) => code);
  };
  await client.call("PUT", `/v1/schedules/${app.name}.manual`, { topic: "manual", cron: "@yearly" });
  assert.equal(await cronAfter(old, 1000), "@yearly");
  assert.equal(await cronAfter(changed, 1001), "@monthly");
  assert.equal(await cronAfter(old, 1200), "@monthly");
  assert.equal(await cronAfter(changed, 1201), "@monthly");
  assert.equal(await cronAfter(removed, 1500), "@monthly");
  const { id } = await client.runSchedule(`${app.name}.report`);
  assert.equal(await cronAfter(removed, 1501), "schedule_not_found");
  await client.call("GET", `/v1/schedules/${app.name}.manual`);
  await queues.open(`${app.name}.default`);
  void app.worker().run();
  assert.equal((await client.wait(id, WAIT)).state, "cancelled");
});

test("invalid definitions and options are rejected at once", async (context) => {
  const { app, note } = setUp(context);
  const define = (options) => () => app.task({ name: "other", ...options }, () => {});
  for (const [attempt, text] of [
    [() => new App("my.shop"), /application name "my.shop"/],
    [define({ name: "note" }), /already has a task note/],
    [define({ name: "two words" }), /task name "two words"/],
    [define({ queue: "a/b" }), /queue name "a\/b"/],
    [define({ max_attempts: 3 }), /did you mean "maxAttempts"/],
    [define({ maxAttempts: 1.5 }), /maxAttempts must be an integer/],
    [define({ retryMs: [] }), /retryMs must be an array/],
    [define({ timeoutMs: 0 }), /timeoutMs must be a number/],
    [define({ everyMs: 1500 }), /multiple of 1000/],
    [define({ timezone: "UTC" }), /needs the option cron/],
    [define({ schema: () => true }), /Standard Schema/],
    [() => app.task("other"), /use declare/],
    [() => app.task("other", function* () {}), /must be a function/],
    [() => note.options({ priority: 10 }), /priority must be from 0/],
    [() => note.options({ debounceMs: 1 }), /needs the option id/],
    [() => note.options({ delayMs: 1 }).options({ at: new Date() }), /only one of at and delayMs/],
    [() => note.options({ id: "" }), /non-empty string/],
    [() => app.worker({ queues: "default" }), /queues must be an array/],
    [() => new RetryAfter(NaN), /the delay of RetryAfter/],
  ]) {
    assert.throws(attempt, text);
  }
});

test("closing an application leaves the client that it was given open", async (context) => {
  const client = new Client(process.env.SPRAWL_URL);
  context.after(() => client.close());
  const app = new App(`app-${randomUUID()}`, { client });
  await app.close();
  assert.equal((await (await app.declare("any").enqueue()).status()).state, "waiting");
});
