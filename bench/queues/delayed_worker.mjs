// One measurement of a JavaScript worker on delayed jobs. delays.py passes the plan as JSON.
import assert from "node:assert";
import { createRequire } from "node:module";

const CONCURRENCY = 8;
const plan = JSON.parse(process.argv[2]);
const padding = "x".repeat(plan.sizeBytes);
const dueMs = new Float64Array(plan.count);
const hasArrived = new Uint8Array(plan.count);
const startedMs = Date.now();
let [arrived, firstMs, lastMs, latenessMs, publishMs] = [0, 0, startedMs, 0, 0];
const { promise: finished, resolve: finish } = Promise.withResolvers();

function fail(reason) {
  console.error(`${reason}; ${arrived} of ${plan.count} jobs arrived`);
  process.exit(1);
}

function record({ number }) {
  if (hasArrived[number]) fail(`job ${number} arrived twice`);
  hasArrived[number] = 1;
  lastMs = Date.now();
  firstMs ||= lastMs;
  latenessMs = Math.max(latenessMs, lastMs - dueMs[number]);
  if (++arrived === plan.count) finish();
}

/** Calls `send` with each batch of jobs. */
async function publish(send) {
  for (let first = 0; first < plan.count; first += plan.batchSize) {
    const nowMs = Date.now();
    const length = Math.min(plan.batchSize, plan.count - first);
    const jobs = Array.from({ length }, (_, at) => {
      const delayS = plan.delayMinS + Math.random() * (plan.delayMaxS - plan.delayMinS);
      const delayMs = Math.round(delayS * 1000);
      dueMs[first + at] = nowMs + delayMs;
      return { data: { number: first + at, padding }, delayMs };
    });
    await send(jobs);
  }
  publishMs = Date.now() - startedMs;
}

async function sprawl() {
  const { Client } = await import("../../clients/js/dist/node.js");
  const client = new Client(`127.0.0.1:${plan.port}`);
  const options = { topics: ["jobs"], concurrency: CONCURRENCY };
  const worker = client.worker("jobs", async (job) => record(job.json()), options);
  const send = (jobs) =>
    client.publishBatch("jobs", jobs.map(({ data, delayMs }) => ({ json: data, delayMs })));
  await Promise.race([worker.run(), Promise.all([publish(send), finished])]);
  await worker.stop();
  assert.equal((await client.call("GET", "/v1/subscriptions/jobs")).backlog, 0);
  await client.close();
}

async function bullmq() {
  const require = createRequire(new URL("../../build/bench-venv/js/", import.meta.url));
  const { Queue, Worker } = require("bullmq");
  const connection = { host: "127.0.0.1", port: plan.port };
  const queue = new Queue("jobs", { connection });
  const options = { connection, concurrency: CONCURRENCY };
  const worker = new Worker("jobs", async (job) => record(job.data), options);
  await publish((jobs) =>
    queue.addBulk(jobs.map(({ data, delayMs }) => ({ name: "job", data, opts: { delay: delayMs } }))),
  );
  await finished;
  await Promise.all([worker.close(), queue.close()]);
}

const watchdog = setInterval(() => {
  if (Date.now() - lastMs > plan.stallS * 1000) fail(`stalled: no job arrived for ${plan.stallS} s`);
  if (Date.now() - startedMs <= plan.timeLimitS * 1000) return;
  if (plan.system === "sprawl") fail(`not finished within ${plan.timeLimitS} s`);
  finish();
}, 1000);
await { sprawl, bullmq }[plan.system]();
clearInterval(watchdog);
const value = (arrived * 1000) / (lastMs - firstMs);
console.log(JSON.stringify({ value, arrived, worst_lateness_s: latenessMs / 1000, publish_s: publishMs / 1000 }));
