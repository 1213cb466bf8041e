// Runs the workers and publishers of one system: node load.mjs LIBRARY PATH SETTINGS
// PATH locates the library. client.py describes SETTINGS, the input and the output.
import assert from "node:assert";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { LIBRARIES } from "./libraries.mjs";

const SATURATING_PUBLISHERS = 32;
const HANDLED_TIMEOUT_MS = 60_000;

const [library, path, settingsText] = process.argv.slice(2);
const settings = JSON.parse(settingsText);
const { rate, urls, workers: workersCount } = settings;

/** The jobs that are published and not yet handled: a function for each, which records its latency. */
const pending = new Map();
let publishedCount = 0;

function onHandled({ number }) {
  const finish = pending.get(number);
  if (!pending.delete(number)) {
    // The libraries catch the errors of a handler.
    console.error(`job ${number} was handled twice`);
    process.exit(1);
  }
  finish();
}

/** Publishes a job, and resolves once the publish is acknowledged and the job is handled. */
async function runJob(publisher, latenciesUs) {
  const number = publishedCount++;
  const { promise: handled, resolve } = Promise.withResolvers();
  const startMs = performance.now();
  pending.set(number, () => resolve(latenciesUs.push(1000 * (performance.now() - startMs))));
  await publisher.publish({ number, user: 12345, action: "resize" });
  await handled;
}

/** Publishes at fixed intervals, without waiting for earlier jobs. */
async function runAtRate(seconds, latenciesUs) {
  const [startMs, jobs] = [performance.now(), []];
  for (let index = 0; index < Math.max(1, rate * seconds); index++) {
    const waitMs = startMs + (1000 * index) / rate - performance.now();
    if (waitMs > 0) await sleep(waitMs);
    jobs.push(runJob(publishers[index % publishers.length], latenciesUs));
  }
  await Promise.all(jobs);
}

/** Keeps one job of each publisher in the system, so that no backlog builds up. */
async function runSaturated(seconds, latenciesUs) {
  const endMs = performance.now() + 1000 * seconds;
  const loop = async (publisher) => {
    do await runJob(publisher, latenciesUs);
    while (performance.now() < endMs);
  };
  await Promise.all(publishers.map(loop));
}

async function measure(seconds) {
  const [startMs, latenciesUs] = [performance.now(), []];
  const fail = () => assert.fail(`${pending.size} jobs were not handled`);
  const timer = setTimeout(fail, 1000 * seconds + HANDLED_TIMEOUT_MS);
  await (rate ? runAtRate : runSaturated)(seconds, latenciesUs);
  clearTimeout(timer);
  const elapsedMs = performance.now() - startMs;
  latenciesUs.sort((a, b) => a - b);
  const quantile = (share) => latenciesUs[Math.floor(share * latenciesUs.length)];
  return { jobs: latenciesUs.length, seconds: elapsedMs / 1000, p50_us: quantile(0.5), p99_us: quantile(0.99) };
}

/** Creates `count` clients. Each knows all servers, and they start at different ones. */
async function spread(count, create) {
  const clients = [];
  for (let index = 0; index < count; index++) {
    const rotated = urls.map((_, step) => urls[(index + step) % urls.length]);
    clients.push(await create(rotated, index));
  }
  return clients;
}

const queue = await LIBRARIES[library](path, settings, onHandled);
const workers = await spread(workersCount, queue.startWorker);
const publishers = await spread(rate ? urls.length : SATURATING_PUBLISHERS, queue.connectPublisher);
console.log("{}");
for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await measure(Number(line))));
}
await Promise.all([...workers, ...publishers].map((client) => client.close()));
assert.equal(await queue.countUnfinished(), 0, "the server has unfinished jobs");
