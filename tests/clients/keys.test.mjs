// Pausing a key and changing its limits, against the node at SPRAWL_URL.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "../../clients/js/dist/node.js";

test("a key is paused, limited, listed and reset", async (context) => {
  const client = new Client(process.env.SPRAWL_URL);
  context.after(() => client.close());
  await client.call("PUT", "/v1/subscriptions/tenants", { topics: ["tenants"], max_in_flight_per_key: 1 });
  const pull = async () => {
    const { messages } = await client.call("POST", "/v1/subscriptions/tenants:pull", { max: 10 });
    return messages.map(({ key }) => key);
  };
  await client.setKey("tenants", "acme", { max_in_flight: 2 });
  const paused = await client.setKey("tenants", "acme", { paused: true });
  assert.deepEqual(paused, { key: "acme", max_in_flight: 2, max_rate: null, paused: true });
  const binary = await client.setKey("tenants", new Uint8Array([255]), { max_rate: 0.5 });
  assert.deepEqual(await Array.fromAsync(client.listKeys("tenants")), [paused, binary]);
  assert.equal(binary.key_base64, "/w==");

  await client.publishBatch("tenants", ["acme", "acme", "globex"].map((key) => ({ key, data: "job" })));
  assert.deepEqual(await pull(), ["globex"]);
  await client.resetKey("tenants", "acme");
  assert.deepEqual(await pull(), ["acme"]);

  await assert.rejects(client.setKey("tenants", "acme", { maxInFlight: 2 }), /maxInFlight/);
  await assert.rejects(client.setKey("tenants", "acme", { max_rate: NaN }), /must be finite/);
  await assert.rejects(client.setKey("missing", "acme", { paused: true }), { code: "subscription_not_found" });
});
