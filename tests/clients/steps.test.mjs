// Run by test_javascript_lifecycle.py, with a node at SPRAWL_URL. tests/tasks/test_steps.py is the same for Python.
import assert from "node:assert/strict";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { setTimeout as delay } from "node:timers/promises";

import { Encryption } from "../../clients/js/dist/encryption.js";
import { App, ChildFailed, Client, PermanentFailure, SignalTimeout } from "../../clients/js/dist/node.js";
import { NodeTransport } from "../../clients/js/dist/node-transport.js";

const WAIT = { timeoutMs: 60_000 };

/** Returns a new application. `intercept` gets the jobs of each `:steps` request, and a function that sends it. */
function setUp(context, { intercept = (_, send) => send(), encryption } = {}) {
  const inner = new NodeTransport();
  const send = (request) =>
    request.url.endsWith(":steps") ? intercept(JSON.parse(request.body).jobs, () => inner.send(request)) : inner.send(request);
  const client = new Client(process.env.SPRAWL_URL, { encryption, transport: { send, close: () => inner.close() } });
  context.after(() => client.close());
  const [app, calls, errors] = [new App(`app-${randomUUID()}`, { client }), {}, []];
  const count = (name) => void (calls[name] = (calls[name] ?? 0) + 1);
  const start = (options) => {
    const worker = app.worker({ onError: (error) => errors.push(error), ...options });
    void worker.run();
    return worker;
  };
  /** Defines a task, enqueues it and starts a worker. */
  const play = async (run, options) => {
    const job = await app.task({ name: "main", retryMs: [0], ...options }, (_, job) => run(job)).enqueue();
    start();
    return job;
  };
  return { app, calls, errors, count, start, play };
}

async function until(condition) {
  while (!(await condition())) await delay(50);
}

const untilState = (job, state) => until(async () => (await job.status().catch(() => {}))?.state === state);
const written = (job) => Array.fromAsync(job.output(), (event) => (event.kind === "output" ? event.value : event.state));
const range = (length) => Array.from({ length }, (_, index) => index);
const fail = () => Promise.reject(new Error("no route"));

describe("steps", { concurrency: 4 }, () => {
  test("a step runs once, returns JSON and resets the attempts", async (context) => {
    const { calls, count, play } = setUp(context);
    const job = await play(async (job) => {
      const keys = [];
      for (const number of range(4)) {
        const charge = await job.step("charge", (name) => (count(name), { at: new Date(0), key: job.stepKey }), number);
        if (typeof charge.at !== "string") throw new PermanentFailure();
        keys.push(charge.key.split("/")[1]);
        if (job.attempt === number + 1) await fail();
      }
      return keys;
    }, { maxAttempts: 2 });
    assert.deepEqual(await job.result(WAIT), ["charge", "charge#2", "charge#3", "charge#4"]);
    assert.deepEqual([Object.values(calls), (await job.status()).attempts], [[1, 1, 1, 1], 5]);
  });

  test("a step that keeps failing uses up the attempts", async (context) => {
    const { calls, count, play } = setUp(context);
    const job = await play(async (job) => {
      await job.step("first", count, "first");
      await job.step("second", () => (count("second"), fail()));
    }, { maxAttempts: 3 });
    await assert.rejects(job.result(WAIT), /no route/);
    assert.deepEqual(calls, { first: 1, second: 3 });
  });

  test("concurrent steps finish before a suspension", async (context) => {
    const { calls, count, play } = setUp(context);
    const work = (number) => (count(number), delay(number, number));
    const job = await play((job) => Promise.all([job.sleep("nap", 100), ...range(20).map((one) => job.step("work", work, one))]));
    assert.deepEqual(await job.result(WAIT), [null, ...range(20)]);
    assert.deepEqual(new Set(Object.values(calls)), new Set([1]));
  });

  for (const isEncrypted of [false, true]) {
    test(`a signal is received once and output is not repeated (encrypted: ${isEncrypted})`, async (context) => {
      const { publicKey, privateKey } = generateKeyPairSync("x25519", {
        publicKeyEncoding: { type: "spki", format: "pem" },
        privateKeyEncoding: { type: "pkcs8", format: "pem" },
      });
      const encryption = isEncrypted ? new Encryption({ recipients: [publicKey], privateKeys: [privateKey] }) : undefined;
      const bodies = [];
      const { app, errors, start } = setUp(context, { encryption, intercept: (jobs, send) => (bodies.push(jobs), send()) });
      const validate = (value) => (typeof value === "number" ? { value } : { issues: [{ message: "not a number" }] });
      const options = { schema: { "~standard": { validate } }, timeoutMs: 600_000 };
      const job = await app.task({ name: "vote", maxAttempts: 1 }, async (_, job) => {
        job.write("secret");
        await job.step("step", () => "secret");
        const first = await job.waitFor("vote", options);
        job.write(first);
        return [first, await job.waitFor("vote", options)];
      }).enqueue();
      await job.signal("vote", "text");
      await job.signal("vote", 1, { id: "first" });
      await job.signal("vote", 1, { id: "first" });
      start();
      await untilState(job, "delayed");
      await job.signal("vote", 2);
      assert.deepEqual(await job.result(WAIT), [1, 2]);
      assert.deepEqual(await written(job), ["secret", 1, "acknowledged"]);
      assert.deepEqual((await job.timeline()).filter(({ kind }) => kind === "signal").map(({ value }) => value), ["text", 1, 2]);
      await assert.rejects(job.signal("vote", 3), { code: "job_finished" });
      assert.deepEqual([errors, JSON.stringify(bodies).includes("secret")], [[], !isEncrypted]);
    });
  }

  test("a wait times out", async (context) => {
    const job = await setUp(context).play(async (job) => {
      await assert.rejects(job.waitFor("approved", { timeoutMs: 100 }), SignalTimeout);
      await job.waitFor("approved", { timeoutMs: 0 });
    });
    await assert.rejects(job.result(WAIT), /SignalTimeout: the signal "approved" has not/);
    assert.equal((await job.status()).attempts, 1);
  });

  test("a retry replaces the output of the unfinished step", async (context) => {
    const job = await setUp(context).play(async (job) => {
      const stream = async (words, fails) => {
        for (const word of words) job.write(await delay(1, `${word}${job.attempt}`));
        if (fails) await fail();
      };
      job.write("before");
      await job.step("first", stream, "ab", false);
      job.write(`between${job.attempt}`);
      await job.step("second", stream, "cd", job.attempt === 1);
    });
    await job.result(WAIT);
    assert.deepEqual(await written(job), ["before", "a1", "b1", "between2", "c2", "d2", "acknowledged"]);
    const events = await (await fetch(await job.outputUrl({ ttlMs: 60_000 }))).text();
    assert.match(events, /data: {"json":"d2"}[^]*event: end/);
  });

  test("a retry that writes nothing discards the earlier output", async (context) => {
    const job = await setUp(context).play(async (job) => {
      if (job.attempt === 1) await fail(job.write("draft"));
    });
    await job.result(WAIT);
    assert.deepEqual(await written(job), ["acknowledged"]);
  });

  test("a replay has all steps of a large log", async (context) => {
    const { calls, count, play } = setUp(context);
    const job = await play(async (job) => {
      for (const number of range(7)) await job.step("make", () => (count(number), "x".repeat(1_000_000)));
      if (job.attempt === 1) await fail();
    });
    await job.result(WAIT);
    assert.deepEqual(Object.values(calls), Array(7).fill(1));
  });

  test("a replay repeats no output after an entry that is missing", async (context) => {
    const job = await setUp(context).play(async (job) => {
      await job.cursor("unsaved", 0);
      await job.step("fails", fail).catch(() => {});
      await (await job.cursor("nap", 0)).save(1);
      job.write("once");
      await job.sleep("nap", 100);
      job.write("last");
    });
    await job.result(WAIT);
    assert.deepEqual(await written(job), ["once", "last", "acknowledged"]);
  });

  test("output that needs several requests keeps its order", async (context) => {
    const values = range(2_500).map((one) => (one % 1_200 ? one : "x".repeat(900_000)));
    const job = await setUp(context).play((job) => values.forEach((value) => job.write(value)));
    assert.deepEqual(await written(job), [...values, "acknowledged"]);
  });

  test("a cursor continues a loop", async (context) => {
    const { calls, count, play } = setUp(context);
    const job = await play(async (job) => {
      for (const page = await job.cursor("page", 0); page.value < 6; await page.save(page.value + 1)) {
        count(page.value);
        job.write(page.value);
        if (page.value === 2 * job.attempt) await fail();
      }
      return (await job.cursor("page", 0)).value;
    }, { maxAttempts: 2 });
    assert.equal(await job.result(WAIT), 6);
    assert.deepEqual(Object.values(calls), [1, 1, 2, 1, 2, 1]);
    assert.deepEqual(await written(job), [...range(6), "acknowledged"]);
  });

  test("children in several queues return in order", async (context) => {
    const { app, calls, count, start } = setUp(context);
    const render = app.task({ name: "render", queue: "render" }, ({ number }) => (count(number), number));
    const double = app.task("double", async ({ number }, job) => [job.key, 2 * (await job.run("render", render.call({ number })))]);
    const report = app.task("report", ({ length }, job) =>
      job.gather("parts", range(length).map((number) => (number % 2 ? render : double).call({ number }))),
    );
    start({ concurrency: 2 });
    const job = await report.options({ key: "acme" }).enqueue({ length: 6 });
    assert.deepEqual(await job.result(WAIT), [["acme", 0], 1, ["acme", 4], 3, ["acme", 8], 5]);
    assert.deepEqual([new Set(Object.values(calls)), (await job.status()).attempts], [new Set([1]), 1]);
    assert.deepEqual(await (await report.enqueue({ length: 0 })).result(WAIT), []);
  });

  test("a failed child is thrown or listed", async (context) => {
    const { app, play } = setUp(context);
    const check = app.task("check", ({ number }) => (number === 1 ? Promise.reject(new PermanentFailure("out of stock")) : number));
    const job = await play(async (job) => {
      const calls = range(3).map((number) => check.options({ queue: number ? "default" : "other" }).call({ number }));
      const [first, failure, last] = await job.gather("listed", calls, { returnFailures: true });
      job.write([first, failure instanceof ChildFailed, failure.index, failure.message.includes("out of stock"), last]);
      await job.run("thrown", check.call({ number: 1 }));
    });
    void app.worker({ queues: ["other"] }).run();
    await assert.rejects(job.result(WAIT), /ChildFailed: child 0 of "thrown" .*out of stock/);
    assert.deepEqual((await written(job))[0], [0, true, 1, true, 2]);
  });

  test("cancelling a job cancels its descendants", async (context) => {
    const { app, start } = setUp(context);
    const descend = app.task("descend", ({ depth }, job) => {
      assert.equal(job.id, `level-${depth}`);
      return depth === 2 ? job.waitFor("never") : job.run("next", descend.options({ id: `level-${depth + 1}` }).call({ depth: depth + 1 }));
    });
    start();
    const top = await descend.options({ id: "level-0" }).enqueue({ depth: 0 });
    const levels = range(3).map((depth) => descend.job(`level-${depth}`));
    for (const job of levels) await until(async () => (await job.timeline().catch(() => [])).at(-1)?.kind === "wait");
    await top.cancel();
    for (const job of levels) await untilState(job, "cancelled");
  });

  test("a suspension runs no catch or finally block, and aborts the job's signal", async (context) => {
    const { calls, count, play } = setUp(context);
    const job = await play(async (job) => {
      job.signal.addEventListener("abort", () => count("aborted"));
      await job.waitFor("go").catch(() => count("caught")).finally(() => count("finally"));
    });
    await until(() => calls.aborted);
    await job.signal("go");
    await job.result(WAIT);
    assert.deepEqual(calls, { aborted: 1, finally: 1 });
  });

  test("a stopping worker returns a job before its next step, even if the task catches that", async (context) => {
    const { app, calls, count, start } = setUp(context);
    const job = await app.task({ name: "careless", maxAttempts: 1 }, async (_, job) => {
      await job.step("first", () => (count("first"), until(() => job.isStopping)));
      return job.step("second", () => "done").catch(() => "skipped");
    }).enqueue();
    const worker = start();
    await until(() => calls.first);
    await worker.stop();
    start();
    assert.deepEqual([await job.result(WAIT), calls], ["done", { first: 1 }]);
  });

  test("the loss of each response repeats no step and no output", async (context) => {
    const seen = new Set();
    const intercept = async ([{ attempt_id, number }], send) => {
      const response = await send();
      if (seen.size < seen.add(`${attempt_id} ${number}`).size) throw new Error("the connection was reset");
      return response;
    };
    const { calls, errors, count, play } = setUp(context, { intercept });
    const job = await play(async (job) => {
      job.write("once");
      await job.step("charge", count, "charge");
      await job.sleep("nap", 500);
    }, { maxAttempts: 1 });
    await job.result(WAIT);
    assert.deepEqual([await written(job), calls, errors], [["once", "acknowledged"], { charge: 1 }, []]);
  });

  test("a job can be woken before its worker learns of the suspension", async (context) => {
    const intercept = async ([{ wait }], send) => {
      const response = await send();
      if (!wait || !response.body.includes("suspended")) return response;
      // A heartbeat finds the lease stale, and must not restore it.
      await delay(1_500);
      states.push((await job.status()).state);
      await job.signal("go", 7);
      await untilState(job, "leased");
      await delay(100);
      return response;
    };
    const [{ app, errors, start }, states] = [setUp(context, { intercept }), []];
    const job = await app.task({ name: "wait", maxAttempts: 1 }, (_, job) => job.waitFor("go")).enqueue();
    start({ concurrency: 2 });
    assert.deepEqual([await job.result(WAIT), states, errors], [7, ["delayed"], []]);
  });

  test("a misuse is a dead letter at once", async (context) => {
    const misuses = [
      [(job) => job.step("outer", () => job.sleep("inner", 1)), '"inner" is inside the step "outer"'],
      [(job) => job.cursor("page", 0).then(() => Promise.all(range(2).map(() => job.step("get", Number)))), "cursor's position"],
      [(job) => job.step("a#2", Number), 'without "#"'],
      [(job) => job.step("big", () => "x".repeat(1 << 20)), "exceeds the limit"],
      [(job) => job.step("nan", () => NaN), 'cannot store the result of the step "nan"'],
      [(job) => job.step("started", delay(1)), "needs a function, not Promise"],
      [(job) => job.sleep("nap", "1s"), "a wait needs at most"],
      [(job) => job.gather("all", [1]), "needs task.call"],
      [(job) => job.write(new Map()), "cannot store the output"],
      [(job) => job.stepKey, "only inside the function of a step"],
    ];
    const { app, start } = setUp(context);
    const wrong = app.task("wrong", ({ index }, job) => misuses[index][0](job));
    start();
    for (const [index, [, cause]] of misuses.entries()) {
      const job = await wrong.enqueue({ index });
      await assert.rejects(job.result(WAIT), new RegExp(`StepError: .*${cause}`));
      assert.equal((await job.status()).attempts, 1);
    }
  });
});
