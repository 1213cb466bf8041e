// A JavaScript worker for test_task_scenarios.py. task_player.py does the same in Python.
import { appendFileSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { App, PermanentFailure, RetryAfter } from "../../clients/js/dist/node.js";

const config = JSON.parse(process.argv[2]);
const app = new App(config.app);

class Broken extends Error {
  name = "Broken";
}

const schema = {
  "~standard": {
    version: 1,
    vendor: "test",
    validate: (value) => (Number.isInteger(value.count) ? { value } : { issues: [{ message: "not an integer", path: ["count"] }] }),
  },
};
const other = app.task({ name: "other", schema }, () => {});

const ENDINGS = {
  return: () => ({ text: "é" }),
  "return nothing": () => {},
  "return bytes": () => Uint8Array.of(0, 255),
  "return a function": () => sleep,
  "return a generator": function* () {},
  "return NaN": () => ({ mean: NaN }),
  "return 2 MiB": () => "x".repeat(2 ** 21),
  raise: () => Promise.reject(new Broken("no ink")),
  "raise garbage": () => Promise.reject(new Broken("\ud800" + "x".repeat(5000))),
  "fail permanently": () => Promise.reject(new PermanentFailure("no such order")),
  "retry after 0.2 s": () => Promise.reject(new RetryAfter(200)),
  "enqueue wrongly": () => other.enqueue({ count: "3" }),
  kill: () => process.kill(process.pid, "SIGKILL"),
  wait: (job) => job.throwIfStopping(),
  hang: () => new Promise(() => {}),
};

/** Appends a line to a file of the job, and returns the number of earlier lines. */
function record(job, suffix, value) {
  const path = `${config.directory}/${job.id}.${suffix}`;
  appendFileSync(path, `${JSON.stringify(value)}\n`);
  return readFileSync(path, "utf8").split("\n").length - 2;
}

for (const [name, [options, runs]] of Object.entries(config.tasks)) {
  const retryMs = options.retry.map((seconds) => seconds * 1000);
  const timeoutMs = options.timeout_s && options.timeout_s * 1000;
  app.task({ name, schema, maxAttempts: options.max_attempts, retryMs, timeoutMs }, async (_, job) => {
    const action = runs[record(job, "runs", [job.attempt, Date.now() / 1000])];
    if (action.startsWith("wait")) {
      while (!job.isStopping) await sleep(10);
      record(job, "stops", job.stopReason);
    }
    return ENDINGS[action.replace("wait, then ", "")](job);
  });
}
const worker = app.worker({ concurrency: 4, drainTimeoutMs: config.drain_timeout_s * 1000 });
process.once("SIGTERM", () => worker.stop({ exiting: true }));
await worker.run();
process.exit();
