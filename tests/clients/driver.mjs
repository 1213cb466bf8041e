// Performs the steps of a scenario with the JavaScript client, in Node.js or in a browser.
// PythonDriver in drivers.py has the methods of the shared scenarios, and documents the handler.

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const fromHex = (hex) => Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
const toHex = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join("");

function outgoing({ hex, delay_s, idempotency_key, ...rest }) {
  const message = { ...rest, idempotencyKey: idempotency_key };
  if (hex !== undefined) message.data = fromHex(hex);
  if (delay_s !== undefined) message.delayMs = delay_s * 1000;
  return message;
}

function describe(message) {
  const { id, key = null, headers, contentType = null } = message;
  return { id, key, headers, content_type: contentType, hex: toHex(message.data) };
}

function describeResult(result) {
  const { code, status, retryable, outcome, message } = result;
  return result instanceof Error ? { code, status, retryable, outcome, message } : result;
}

export class Driver {
  constructor(Client) {
    this.Client = Client;
  }

  async execute(method, args) {
    try {
      return { result: (await this[method](...args)) ?? null };
    } catch (error) {
      return { error: error.code ?? error.name, detail: error.message };
    }
  }

  open(urls, tokens, timeoutMs = 120_000) {
    const token = tokens ? () => (tokens.length > 1 ? tokens.shift() : tokens[0]) : undefined;
    this.client = new this.Client(urls, { token, timeoutMs });
    this.log = [];
    this.stopFollowing = new AbortController();
  }

  async close() {
    this.stopFollowing.abort();
    await this.client.close();
    await this.task;
  }

  async publish(topic, message) {
    return (await this.client.publish(topic, outgoing(message))).id;
  }

  async publish_batch(topic, messages) {
    return (await this.client.publishBatch(topic, messages.map(outgoing))).map(({ id }) => id);
  }

  async transaction(messages, { idempotency_key: idempotencyKey, fail }) {
    const build = async (tx) => {
      await sleep(0);
      for (const [topic, message] of messages) tx.publish(topic, outgoing(message));
      if (fail) throw new Error(fail);
    };
    return (await this.client.transaction(build, { idempotencyKey })).map(({ id }) => id);
  }

  // Returns the receipt or error of each message, as the next two methods do.
  async publish_json(topic, messages) {
    const receipts = this.client.publishBatch(topic, messages.map(outgoing));
    return (await receipts.catch((error) => error.problem.results)).map(describeResult);
  }

  produce(topic, messages, options) {
    const producer = this.client.producer(options);
    return Promise.all(messages.map((one) => producer.publish(topic, outgoing(one)).catch(describeResult)));
  }

  async produce_separately(topic, messages) {
    return (await Promise.all(messages.map((one) => this.produce(topic, [one])))).flat();
  }

  async produce_from_new_clients(url, token, topic, messages) {
    const receipts = [];
    for (const message of messages) {
      const client = new this.Client(url, { token });
      receipts.push(await client.producer({ lingerMs: 0, durability: "memory" }).publish(topic, message));
      await client.close();
    }
    return receipts;
  }

  set_clock_offset(offsetMs) {
    this.realNow ??= Date.now;
    Date.now = () => this.realNow() + offsetMs;
  }

  call(method, path, body) {
    return this.client.call(method, path, body);
  }

  start_producer(topic, count, keys) {
    const producer = this.client.producer();
    this.producing = (async () => {
      for (let n = 0; n < count; n++) {
        producer.publish(topic, { data: String(n), key: String(n % keys) });
        if (n % 10 === 9) await sleep(10);
      }
      await producer.close();
    })();
  }

  async finish_producer() {
    await this.producing;
  }

  async read(topic, from, limit) {
    const reader = this.client.read(topic, { from, limit: limit ?? undefined, follow: false });
    const messages = [];
    for await (const message of reader) messages.push(describe(message));
    return { messages, cursor: reader.cursor };
  }

  async follow(topic, from) {
    const reader = this.client.read(topic, { from, signal: this.stopFollowing.signal });
    await reader.start();
    this.task = (async () => {
      for await (const message of reader) this.log.push(["read", message.text]);
    })();
  }

  start_worker(name, { concurrency, timeout_s, drain_timeout_s, update, ...settings }) {
    const handler = async (job) => {
      const [action, argument] = job.text.split(" ");
      this.log.push(["start", job.text, job.attempt]);
      if (action === "fail" && job.attempt <= Number(argument)) throw new Error("no disk");
      if (action === "term") job.term("bad input");
      if (action === "sleep") {
        await new Promise((resolve, reject) => {
          const timer = setTimeout(resolve, argument * 1000);
          job.signal.onabort = () => reject(clearTimeout(timer));
        });
      }
      return { echo: job.text };
    };
    this.worker = this.client.worker(name, handler, {
      topics: [name],
      concurrency,
      timeoutMs: timeout_s && timeout_s * 1000,
      drainTimeoutMs: drain_timeout_s && drain_timeout_s * 1000,
      update,
      settings,
      onError() {},
    });
    this.task = this.worker.run().catch((error) => this.log.push(["error", error.code]));
  }

  async stop_worker() {
    await this.worker.stop();
  }

  request(topic, text, timeout_s) {
    return this.client.request(topic, text, { timeoutMs: timeout_s * 1000 });
  }

  events() {
    return this.log;
  }
}
