// Run by test_javascript_lifecycle.py, with a node at SPRAWL_URL.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../../clients/js/dist/node.js";

function charge(job) {
  if (job.text === "broken" || (job.text === "flaky" && job.attempt === 1)) throw new RangeError("no funds");
  if (job.text === "invalid") job.term("bad input");
  if (job.text === "postponed") job.nack({ delayMs: 0, reason: "not yet" });
}

test("the hook gets exactly the dead letters, which keep a traceback", async (context) => {
  context.mock.method(console, "error", () => {});
  const client = new Client(process.env.SPRAWL_URL);
  context.after(() => client.close());
  for (const text of ["ok", "flaky", "broken", "invalid", "postponed"]) await client.publish("payments", text);
  const failures = [];
  const worker = client.worker("charger", charge, {
    topics: ["payments"],
    settings: { retry: [0.01], max_attempts: 2, dead_letter: "payments.dead" },
    keepTraceback: true,
    async onFinalFailure(job, error) {
      failures.push(`${job.text} ${job.attempt} ${error}`);
      throw new Error("a failing hook changes nothing");
    },
  });
  const running = worker.run();
  const reasons = {};
  for await (const letter of client.read("payments.dead", { from: "@2020-01-31", limit: 3, waitForTopic: true })) {
    reasons[letter.text] = letter.headers["dead-letter-reason"];
  }
  await worker.stop();
  await running;
  assert.deepEqual(failures.sort(), [
    "broken 2 RangeError: no funds",
    "invalid 1 JobRejected: bad input",
    "postponed 2 JobRejected: not yet",
  ]);
  assert.equal(reasons.invalid, "bad input");
  assert.match(reasons.broken, /^RangeError: no funds\n\nTraceback:\nat charge /);
});
