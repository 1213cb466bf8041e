// Publishes, pulls and acknowledges with types generated from the node's OpenAPI document.
import createClient from "openapi-fetch";
import type { paths } from "./sprawl.js";

declare const process: { argv: string[] };
const [baseUrl, topic] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl });
const params = { path: { name: topic } };

await client.PUT("/v1/subscriptions/{name}", { params, body: { topics: [topic] } });
await client.POST("/v1/topics/{topic}/messages", {
  params: { path: { topic } },
  headers: { "Content-Type": "application/vnd.sprawl.messages+json" },
  body: { messages: [{ payload: "hello", headers: { tenant: "7" } }] },
});
const pulled = await client.POST("/v1/subscriptions/{name}:pull", { params, body: { wait_s: 30 } });
if (pulled.error) throw new Error(pulled.error.detail);
const [message] = pulled.data.messages;
const acked = await client.POST("/v1/subscriptions/{name}:ack", {
  params,
  body: { ack_ids: [message.ack_id] },
});
console.log(JSON.stringify([message.payload, message.headers?.tenant, acked.data?.results]));
