// The JavaScript work queue of the soak test. See jobs.py, which starts it.
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "../../clients/js/dist/node.js";

const TOPIC = "js-jobs";
const { urls, seconds, drainS, delayS, attemptsMax, load } = JSON.parse(process.argv[2]);
const JOBS_PER_SECOND = Math.ceil(100 * load);

const client = new Client(urls);
const unfinished = new Set();
const faults = {};
const countFault = (kind) => (faults[kind] = (faults[kind] ?? 0) + 1);
const alwaysFails = (number) => number % 100 === 0;

function handle(job) {
  const { number, dueMs } = job.json();
  if (Date.now() < dueMs) countFault("a delayed job was early");
  if (alwaysFails(number) || (number % 10 === 1 && job.attempt === 1)) job.nack();
  else unfinished.delete(number);
}

async function readDeadLetters() {
  for await (const letter of client.read(`${TOPIC}.dead`)) {
    const { number } = letter.json();
    if (alwaysFails(number)) unfinished.delete(number);
    else countFault("a valid job was dead-lettered");
  }
}

async function publishAndDrain() {
  const producer = client.producer();
  const startMs = Date.now();
  let sent = 0;
  for (let second = 0; second < seconds; second++) {
    await sleep(Math.max(startMs + second * 1000 - Date.now(), 0));
    for (const end = sent + JOBS_PER_SECOND; sent < end; sent++) {
      const delayMs = sent % 10 === 2 ? delayS * 1000 : undefined;
      unfinished.add(sent);
      producer
        .publish(TOPIC, { json: { number: sent, dueMs: Date.now() + (delayMs ?? 0) }, delayMs })
        .catch((error) => countFault(`publish: ${error.code}`));
    }
  }
  for (let waitedS = 0; unfinished.size > 0 && waitedS < drainS; waitedS++) await sleep(1000);
  if (unfinished.size > 0) faults.undelivered = unfinished.size;
  return sent;
}

const worker = client.worker(TOPIC, handle, {
  topics: [TOPIC],
  concurrency: JOBS_PER_SECOND,
  settings: { max_attempts: attemptsMax, retry: [1, 2] },
});
const sent = await Promise.race([worker.run(), readDeadLetters(), publishAndDrain()]);
await worker.stop();
await client.close();
console.log(JSON.stringify({ sent, faults }));
