// The worker of test_javascript_steps.py.
import { App } from "../../clients/js/dist/node.js";

const app = new App(process.argv[2]);
const shout = app.declare("shout");

app.task({ name: "invert", queue: "node" }, ({ number }) => 1 / number);

app.task({ name: "announce", queue: "node" }, async ({ words }, job) => {
  const outcomes = await job.gather("shout", words.map((word) => shout.call({ word })), { returnFailures: true });
  job.write("ready");
  return [...outcomes.map(String), await job.waitFor("end")];
});

app.task({ name: "crash", queue: "node", maxAttempts: 2 }, async (_, job) => {
  for (const number of [1, 2, 3]) {
    await job.step("work", async () => {
      console.log(number);
      job.write(`${number} in attempt ${job.attempt}`);
      // The test kills the worker here.
      if (number === job.attempt + 1) await new Promise(() => {});
    });
  }
});

await app.worker().run();
