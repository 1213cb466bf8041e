// The same queue on each system's official client. Every worker has its own connections, and handles
// one job at a time. Only Sprawl has the workloads other than "plain".
import assert from "node:assert";
import { createRequire } from "node:module";
import { pathToFileURL } from "node:url";

const NAME = "jobs";
const CANCELLED_DELAY_MS = 3_600_000;

async function sprawl(path, { urls, rate, workers, kind, subscription, token, ca_file: caFile }, onHandled) {
  const { Client } = await import(pathToFileURL(path));
  const connect = (addresses) => new Client(addresses, token ? { token, tls: { caFile } } : {});
  const isFiltered = kind === "filtered";
  const ownNames = kind === "publish" ? [] : [subscription];
  const names = isFiltered ? Array.from({ length: workers }, (_, index) => `${NAME}-${index}`) : ownNames;

  const setup = connect(urls);
  for (const [index, name] of names.entries()) {
    await setup.call("PUT", `/v1/subscriptions/${name}`, {
      topics: [NAME],
      ...(isFiltered && { filter: { headers: { tenant: String(index) } } }),
      ...(kind === "retry" && { retry: [0] }),
      ...(kind === "history" && { history: true }),
    });
  }
  await setup.close();

  function handle(job) {
    if (kind === "retry" && job.attempt === 1) job.nack();
    else if (kind === "request") return job.json();
    else onHandled(job.json());
  }

  async function publishAndCancel(client, json) {
    const { id } = await client.publish(NAME, { json, delayMs: CANCELLED_DELAY_MS });
    const result = await client.cancel(id);
    assert(result.cancelled, JSON.stringify(result));
    onHandled(json);
  }

  return {
    startWorker(addresses, index) {
      const client = connect(addresses);
      // Under saturation, a worker would otherwise lease several jobs in one request.
      void client.worker(names[index % names.length], handle, rate ? {} : { maxPrefetch: 0 }).run();
      return client;
    },
    connectPublisher(addresses) {
      const client = connect(addresses);
      function publish(json) {
        if (kind === "cancel") return publishAndCancel(client, json);
        if (kind === "publish") return client.publish(NAME, { json }).then(() => onHandled(json));
        if (kind === "request") return client.request(NAME, { json }).then(onHandled);
        return client.publish(NAME, { json, ...(isFiltered && { headers: { tenant: String(json.number % workers) } }) });
      }
      return { publish, close: () => client.close() };
    },
    async countUnfinished() {
      const client = connect(urls);
      let count = 0;
      for (const name of names) count += (await client.call("GET", `/v1/subscriptions/${name}`)).backlog;
      await client.close();
      return count;
    },
  };
}

async function bullmq(path, { urls }, onHandled) {
  const { Queue, Worker } = createRequire(`${path}/`)("bullmq");
  const { hostname: host, port } = new URL(urls[0]);
  const options = { connection: { host, port: Number(port) } };
  return {
    async startWorker() {
      const worker = new Worker(NAME, async (job) => onHandled(job.data), options);
      await worker.waitUntilReady();
      return worker;
    },
    connectPublisher() {
      const queue = new Queue(NAME, options);
      return { publish: (json) => queue.add("job", json), close: () => queue.waitUntilReady().then(() => queue.close()) };
    },
    async countUnfinished() {
      const queue = new Queue(NAME, options);
      const count = await queue.getJobCountByTypes("waiting", "active", "delayed", "failed");
      await queue.close();
      return count;
    },
  };
}

async function jetstream(path, { urls }, onHandled) {
  const require = createRequire(`${path}/`);
  const nats = require("@nats-io/transport-node");
  const api = require("@nats-io/jetstream");
  const connect = (servers) => nats.connect({ servers, noRandomize: true });
  // The harness creates this stream.
  const stream = "j";

  async function manageConsumers(request) {
    const connection = await connect(urls);
    const response = await request((await api.jetstreamManager(connection)).consumers);
    await connection.close();
    return response;
  }
  await manageConsumers((consumers) => consumers.add(stream, { durable_name: NAME, ack_policy: "explicit" }));

  return {
    async startWorker(servers) {
      const connection = await connect(servers);
      const consumer = await api.jetstream(connection).consumers.get(stream, NAME);
      const messages = await consumer.consume({ max_messages: 1 });
      const loop = (async () => {
        for await (const message of messages) {
          onHandled(message.json());
          assert(await message.ackAck());
        }
      })();
      return {
        async close() {
          messages.stop();
          await loop;
          await connection.close();
        },
      };
    },
    async connectPublisher(servers) {
      const connection = await connect(servers);
      const client = api.jetstream(connection);
      return {
        publish: (json) => client.publish(`${stream}.${NAME}`, JSON.stringify(json), { msgID: String(json.number) }),
        close: () => connection.close(),
      };
    },
    async countUnfinished() {
      const info = await manageConsumers((consumers) => consumers.info(stream, NAME));
      return info.num_pending + info.num_ack_pending;
    },
  };
}

export const LIBRARIES = { sprawl, bullmq, jetstream };
