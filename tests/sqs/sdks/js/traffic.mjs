// An sqs-consumer application for tests/sqs/test_failover.py, which describes its output.
// Usage: node traffic.mjs ENDPOINT STANDARD_QUEUE FIFO_QUEUE
import { setTimeout } from "node:timers/promises";
import { GetQueueUrlCommand, SendMessageCommand, SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const [endpoint, ...queues] = process.argv.slice(2);
const sqs = new SQSClient({ endpoint });
process.stdin.resume();

async function produce(queue, QueueUrl, group) {
  for (let number = 0; !process.stdin.readableEnded; await setTimeout(50)) {
    const body = `${queue} ${group} ${number}`;
    const ids = queue.endsWith(".fifo") && { MessageGroupId: group, MessageDeduplicationId: `${group}-${number}` };
    try {
      await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody: body, ...ids }));
      console.log("sent", body);
      number++;
    } catch (error) {
      console.error(error.message);
    }
  }
  console.log("stopped");
}

for (const queue of queues) {
  const { QueueUrl } = await sqs.send(new GetQueueUrlCommand({ QueueName: queue }));
  Consumer.create({
    queueUrl: QueueUrl,
    sqs,
    batchSize: 10,
    suppressFifoWarning: true,
    async handleMessageBatch(messages) {
      for (const message of messages) console.log("ran", message.Body);
      return messages;
    },
  })
    .on("error", (error) => console.error(error.message))
    .start();
  for (const group of ["a", "b", "c"]) produce(queue, QueueUrl, group);
}
