// One measurement of a JavaScript worker: node node_jobs.mjs sprawl|bullmq HANDLER_MS PORT
import assert from "node:assert";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const [system, handlerMs, port] = process.argv.slice(2);
const HANDLER_MS = Number(handlerMs);
const CONCURRENCY = 8;
const PAYLOAD = { user: 12345, action: "resize" };
const WARM_UP = HANDLER_MS ? 100 : 5_000;
const SLOW_JOBS_COUNT = 900;

/** Returns a handler, and a promise of the rate of `count` jobs after the warm-up. */
function meter(count) {
  let handled = 0;
  let began, beganCpu;
  const { promise: result, resolve: finish } = Promise.withResolvers();
  async function handler() {
    if (HANDLER_MS) await sleep(HANDLER_MS);
    if (++handled === WARM_UP) [began, beganCpu] = [performance.now(), process.cpuUsage()];
    if (handled === WARM_UP + count) {
      const { user, system } = process.cpuUsage(beganCpu);
      const value = (count * 1000) / (performance.now() - began);
      finish({ value, client_cpu_us: (user + system) / count });
    }
  }
  return { handler, result, total: WARM_UP + count };
}

async function sprawl(port) {
  const { Client } = await import("../../clients/js/dist/node.js");
  const { handler, result, total } = meter(HANDLER_MS ? SLOW_JOBS_COUNT : 40_000);
  const client = new Client(`127.0.0.1:${port}`);
  await client.publishBatch("jobs", Array(total).fill({ json: PAYLOAD }));
  const worker = client.worker("jobs", handler, { topics: ["jobs"], concurrency: CONCURRENCY });
  await Promise.race([worker.run(), result]);
  await worker.stop();
  assert.equal((await client.call("GET", "/v1/subscriptions/jobs")).backlog, 0);
  await client.close();
  return result;
}

async function bullmq(port) {
  const require = createRequire(new URL("../../build/bench-venv/js/", import.meta.url));
  const { Queue, Worker } = require("bullmq");
  const { handler, result, total } = meter(HANDLER_MS ? SLOW_JOBS_COUNT : 15_000);
  const connection = { host: "127.0.0.1", port };
  const queue = new Queue("jobs", { connection });
  for (let added = 0; added < total; added += 1000) {
    await queue.addBulk(Array(1000).fill({ name: "job", data: PAYLOAD }));
  }
  const worker = new Worker("jobs", handler, { connection, concurrency: CONCURRENCY });
  await result;
  await Promise.all([worker.close(), queue.close()]);
  return result;
}

console.log(JSON.stringify(await { sprawl, bullmq }[system](Number(port))));
