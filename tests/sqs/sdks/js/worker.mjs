// An sqs-consumer worker. It prints each body with its receive count.
// Usage: node worker.mjs ENDPOINT QUEUE_URL
import { setTimeout } from "node:timers/promises";
import { SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const [endpoint, queueUrl] = process.argv.slice(2);

function start() {
  Consumer.create({
    queueUrl,
    sqs: new SQSClient({ endpoint }),
    visibilityTimeout: 4,
    heartbeatInterval: 1,
    terminateVisibilityTimeout: true,
    messageSystemAttributeNames: ["ApproximateReceiveCount"],
    async handleMessage(message) {
      const count = message.Attributes.ApproximateReceiveCount;
      console.log(message.Body, count);
      // Only heartbeats keep the other consumer from receiving this one.
      if (message.Body === "slow") await setTimeout(6_000);
      if (message.Body === "poison" || (message.Body === "flaky" && count === "1")) throw new Error("failed");
      return message;
    },
  })
    .on("processing_error", () => {})
    .on("error", (error) => {
      console.error(error);
      process.exit(1);
    })
    .start();
}

start();
start();
