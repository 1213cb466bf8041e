// Runs the workloads of the job batch benchmarks. Each line of input is `[workload, count]`, and gets a line with the
// duration in seconds. One worker handles 100 jobs at a time, and checks that each job runs once, after its children.
import assert from "node:assert";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const NAME = "jobs";
const CONCURRENCY = 100;
const FAN_OUTS = [9, 10, 10];
const PADDING = "x".repeat(100);
const [library, path, url] = process.argv.slice(2);

let runsCount = 0;
let current;

function onHandled({ name, children = [] }) {
  assert(!current.handled.has(name), `${name} ran twice`);
  assert(children.every((child) => current.handled.has(child)), `${name} ran before its children`);
  if (current.handled.add(name).size === current.count) current.resolve();
}

/** Submits jobs, and waits until `count` have run. */
async function runJobs(count, submit) {
  current = { count, handled: new Set(), ...Promise.withResolvers() };
  await submit(`run-${runsCount++}`);
  await current.promise;
}

/** Builds a tree from the leaves up. `combine` gets a job's data and its children. */
function buildTree(name, fanOuts, combine) {
  const children = Array.from({ length: fanOuts[0] ?? 0 }, (_, index) => `${name}.${index}`);
  return combine({ name, children }, children.map((child) => buildTree(child, fanOuts.slice(1), combine)));
}

async function sprawl() {
  const { Client } = await import(pathToFileURL(path));
  const client = new Client(url);
  for (const name of [NAME, "waiting", "open"]) await client.call("PUT", `/v1/subscriptions/${name}`, { topics: [name] });
  void client.worker(NAME, (job) => onHandled(job.json()), { concurrency: CONCURRENCY }).run();
  const messages = (count) => Array.from({ length: count }, (_, name) => ({ json: { name, padding: PADDING } }));
  const combine = (json, jobs) => (jobs.length ? { jobs, then: { topic: NAME, json } } : { topic: NAME, json });

  async function openBatches(count) {
    const batch = { subscription: "open", jobs: [{ topic: "open", data: PADDING }], then: { topic: "open", data: "" } };
    let next = 0;
    async function submit() {
      while (next < count) await client.submitBatch(`open-${next++}`, batch);
    }
    await Promise.all(Array.from({ length: 32 }, submit));
  }

  return {
    plain: (count) => runJobs(count, () => client.publishBatch(NAME, messages(count))),
    batch: (count) =>
      runJobs(count + 1, (id) => {
        const jobs = messages(count).map(({ json }) => ({ topic: NAME, json }));
        return client.submitBatch(id, { subscription: NAME, jobs, then: { topic: NAME, json: { name: "final" } } });
      }),
    tree: (count) => runJobs(count, (id) => client.submitBatch(id, { subscription: NAME, ...buildTree(id, FAN_OUTS, combine) })),
    waitingJobs: (count) => client.publishBatch("waiting", messages(count)),
    openBatches,
    close: () => client.close(),
  };
}

async function bullmq() {
  const { FlowProducer, Worker } = createRequire(`${path}/`)("bullmq");
  const { hostname: host, port } = new URL(url);
  const connection = { host, port: Number(port) };
  const flows = new FlowProducer({ connection });
  const worker = new Worker(NAME, async (job) => onHandled(job.data), { connection, concurrency: CONCURRENCY });
  await worker.waitUntilReady();
  const combine = (data, children) => ({ name: "job", queueName: NAME, data, ...(children.length && { children }) });
  return {
    tree: (count) => runJobs(count, (id) => flows.add(buildTree(id, FAN_OUTS, combine))),
    close: () => Promise.all([worker.close(), flows.close()]),
  };
}

const workloads = await { sprawl, bullmq }[library]();
for await (const line of createInterface({ input: process.stdin })) {
  const [workload, count] = JSON.parse(line);
  const startMs = performance.now();
  await workloads[workload](count);
  console.log((performance.now() - startMs) / 1000);
}
await workloads.close();
