// Calls the methods of the JavaScript client: node client.mjs PATH
// The first line of input is {url, token}, and each later one {name, objects}. Each gets a line of output.
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const JOB = { topic: "t", json: 0 };
const NEEDS_WORKER = "needs a worker; see bench.job_cost";
const NO_REQUEST = "sends no request of its own";

/** A case's parameter names its objects. A string is the reason why a method is not timed. */
const CASES = {
  publish: () => client.publish("t", { json: 0 }),
  publishBatch: () => client.publishBatch("t", Array(10).fill("0")),
  transaction: () => client.transaction((it) => ["t", "q"].forEach((topic) => it.publish(topic, { json: 0 }))),
  async producer() {
    const producer = client.producer();
    await producer.publish("t", { json: 0 });
    await producer.close();
  },
  read: () => Array.fromAsync(client.read("t", { from: "earliest", follow: false, limit: 1 })),
  status: ({ job }) => client.status(job),
  explain: ({ job }) => client.explain(job),
  cancel: ({ job }) => client.cancel(job),
  promote: ({ delayed_job }) => client.promote(delayed_job),
  signal: ({ job }) => client.signal(job, "s"),
  timeline: ({ job }) => client.timeline(job),
  wait: ({ finished_job }) => client.wait(finished_job),
  result: ({ finished_job }) => client.result(finished_job),
  output: ({ finished_job }) => Array.fromAsync(client.output(finished_job)),
  outputUrl: ({ job }) => client.outputUrl(job),
  listJobs: () => first(client.listJobs("t")),
  listWorkers: () => client.listWorkers("t"),
  pauseSchedule: ({ schedule }) => client.pauseSchedule(schedule),
  resumeSchedule: ({ schedule }) => client.resumeSchedule(schedule),
  runSchedule: ({ schedule }) => client.runSchedule(schedule),
  setKey: ({ new: key }) => client.setKey("t", key, { paused: true }),
  resetKey: () => client.resetKey("t", "k"),
  listKeys: () => first(client.listKeys("t")),
  submitBatch: ({ new: id }) => client.submitBatch(id, { subscription: "t", jobs: [JOB, JOB, JOB], then: JOB }),
  "jobBatches.get": ({ batch }) => client.jobBatches().get(batch),
  "jobBatches.list": () => first(client.jobBatches().list()),
  "jobBatches.wait": ({ ended_batch }) => client.jobBatches().wait(ended_batch),
  "jobBatches.cancel": ({ batch }) => client.jobBatches().cancel(batch),
  "jobBatches.resume": ({ batch }) => client.jobBatches().resume(batch),
  "jobBatches.delete": ({ ended_batch }) => client.jobBatches().delete(ended_batch),
  request: NEEDS_WORKER,
  worker: NEEDS_WORKER,
  jobBatches: NO_REQUEST,
  defaultWorkerName: NO_REQUEST,
  call: NO_REQUEST,
  close: NO_REQUEST,
};

function first(items) {
  return items[Symbol.asyncIterator]().next();
}

function methodsOf(owner) {
  const prototype = Object.getPrototypeOf(owner);
  if (prototype === Object.prototype) return [];
  return [...Object.getOwnPropertyNames(prototype).filter((name) => name !== "constructor"), ...methodsOf(prototype)];
}

/** Returns the names of the objects that a case reads from its parameter. */
function objectsOf(call) {
  return typeof call === "string" ? call : (/^\(\{ (\w+)/.exec(call.toString())?.slice(1) ?? []);
}

async function respond({ url, token, name, objects }) {
  if (url) {
    client = new Client(url, { token });
    const methods = [...new Set(methodsOf(client)), ...methodsOf(client.jobBatches()).map((one) => `jobBatches.${one}`)];
    return { methods, cases: Object.fromEntries(Object.entries(CASES).map(([key, call]) => [key, objectsOf(call)])) };
  }
  const startedMs = performance.now();
  await CASES[name](objects);
  return (performance.now() - startedMs) / 1000;
}

const { Client } = await import(pathToFileURL(process.argv[2]));
let client;
for await (const line of createInterface({ input: process.stdin })) {
  const response = await respond(JSON.parse(line)).then(
    (result) => ({ result }),
    (error) => ({ error: String(error) }),
  );
  console.log(JSON.stringify(response));
}
await client?.close();
