// An Express app that queues jobs and works on them in the same process.
import express from "express";
import { Client } from "sprawl-client";

const client = Client.fromEnv();

// An exception retries the job, or is returned to a waiting request.
async function sendEmail(job) {
  const { to, subject } = job.json();
  if (!to.includes("@")) throw new Error(`${to} is not an address`);
  console.log(`sent ${subject} to ${to}`);
  return { sent_to: to };
}

const worker = client.worker("mailer", sendEmail, {
  topics: ["emails"],
  concurrency: 8,
  timeoutMs: 60_000,
  settings: { max_attempts: 3 },
});

const app = express().use(express.json());

app.post("/emails", async (request, response) => {
  const delayMs = Number(request.query.delay_s ?? 0) * 1000;
  response.status(202).json(await client.publish("emails", { json: request.body, delayMs }));
});

app.post("/emails/now", async (request, response) => {
  try {
    response.json(await client.request("emails", { json: request.body }, { timeoutMs: 30_000 }));
  } catch (error) {
    const status = { handler_failed: 422, timeout: 504 }[error.code];
    if (!status) throw error;
    response.status(status).json({ detail: error.message });
  }
});

const server = app.listen(Number(process.env.PORT ?? 8000), "127.0.0.1");
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.once(signal, () => server.close(() => worker.stop()));
}
await worker.run();
await client.close();
