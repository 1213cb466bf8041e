// Run by test_javascript_lifecycle.py. It covers the responses that a proxy may send and a node does not.
import assert from "node:assert/strict";
import { once } from "node:events";
import * as http from "node:http";
import * as net from "node:net";
import { test } from "node:test";

import { ConnectionPool } from "../../clients/js/dist/http/connection-pool.js";
import { tunnelDialer } from "../../clients/js/dist/http/dialers.js";
import { ResponseParser } from "../../clients/js/dist/http/response-parser.js";
import { NodeTransport } from "../../clients/js/dist/node-transport.js";

const OK = "HTTP/1.1 200 OK\r\n";
const CHUNKED = `${OK}Transfer-Encoding: chunked\r\n\r\n`;
const EMPTY = `${OK}Content-Length: 0\r\n\r\n`;

/** Returns the parser after it has read `text` in pieces of `size` bytes. */
function parse(text, size, onText) {
  const [parser, data] = [new ResponseParser(false, onText), Buffer.from(text)];
  let isComplete = false;
  for (let at = 0; at < data.length; at += size) {
    assert(!isComplete, `complete at byte ${at}`);
    isComplete = parser.feed(data.subarray(at, at + size));
  }
  assert(isComplete || parser.feedEnd(), "incomplete");
  return parser;
}

/** Starts `server`, and returns a function that sends it a request, and the sockets that it accepts. */
async function serve(context, server) {
  const [transport, sockets] = [new NodeTransport(), []];
  server.on("connection", (socket) => sockets.push(socket.on("error", () => {})));
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    transport.close();
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  const origin = `http://127.0.0.1:${server.address().port}`;
  const send = ({ path = "/", ...request } = {}) =>
    transport.send({ method: "POST", url: origin + path, headers: {}, timeoutMs: 60_000, ...request });
  return { send, sockets, transport };
}

const respondWith = (text) => net.createServer((socket) => socket.on("data", () => socket.write(text)));

test("a response is the same wherever it is split", () => {
  const cases = [
    [`${OK}content-LENGTH:  5 \r\nContent-Length: 5\r\n\r\né€`, "é€", Infinity],
    [`${CHUNKED}2;name=value\r\né\r\nA\r\n€\r\n0\r\n\r\n\r\n0\r\nTrailer: 1\r\n\r\n`, "é€\r\n0\r\n\r\n", Infinity],
    [`HTTP/1.1 100 Continue\r\n\r\n${OK}Keep-Alive: timeout=5\r\nContent-Length: 1\r\n\r\nx`, "x", 4000],
    [`${OK}Connection: upgrade, Close\r\nContent-Length: 0\r\n\r\n`, "", 0],
    ["HTTP/1.0 200\r\n\r\nuntil the end", "until the end", 0],
  ];
  for (const [text, body, keepAliveMs] of cases) {
    for (let size = 1; size <= text.length; size++) {
      const parser = parse(text, size);
      assert.deepEqual([parser.response.status, parser.response.body, parser.keepAliveMs], [200, body, keepAliveMs]);
      let streamed = "";
      assert.equal(parse(text, size, (piece) => (streamed += piece)).response.body, "");
      assert.equal(streamed, body);
    }
  }
  const rejection = "HTTP/1.1 503 Busy\r\nRetry-After: 2\r\nDate: today\r\nContent-Length: 2\r\n\r\nno";
  assert.deepEqual(parse(rejection, 7, assert.fail).response, { status: 503, retryAfter: "2", date: "today", body: "no" });
  assert.equal(parse("HTTP/1.1 204 No Content\r\n\r\n", 99).keepAliveMs, Infinity);
  assert(new ResponseParser(true).feed(Buffer.from(`${OK}Content-Length: 9\r\n\r\n`)));
});

test("an invalid or truncated response is rejected", () => {
  const cases = [
    ["SSH-2.0-server\r\n", /no status line/],
    ["HTTP/2 200\r\n\r\n", /no status line/],
    ["HTTP/1.1 101 Switching Protocols\r\n\r\n", /switches protocols/],
    [`${OK}Content-Length: 1\r\nContent-Length: 2\r\n\r\n`, /not a number/],
    [`${OK}Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n`, /both/],
    [`${OK}Transfer-Encoding: gzip\r\n\r\n`, /not chunked/],
    [`${OK}Padding: ${"x".repeat(70_000)}`, /head exceeds/],
    [`${CHUNKED}-1\r\n`, /no size/],
    [`${CHUNKED}1\r\nxy\r\n`, /exceeds its size/],
    [`${CHUNKED}1\r\nx\r\n`, /incomplete/],
    [`${OK}Content-Length: 2\r\n\r\nx`, /incomplete/],
  ];
  for (const [text, message] of cases) assert.throws(() => parse(text, 4096), message);
});

test("node:http reads each request as it was given, on one connection", async (context) => {
  const echo = http.createServer(async (request, response) => {
    const body = Buffer.concat(await request.toArray()).toString();
    response.end(JSON.stringify([request.method, request.url, request.headers.name, body]));
  });
  const { send, sockets } = await serve(context, echo);
  const echoed = async (request) => JSON.parse((await send(request)).body);
  assert.deepEqual(await echoed({ method: "get", path: "/a b/é?c d#e" }), ["GET", "/a%20b/%C3%A9?c%20d", null, ""]);
  assert.deepEqual(await echoed({ headers: { Name: "é" }, body: "€" }), ["POST", "/", "é", "€"]);
  const large = "€".repeat(1_000_000);
  assert.deepEqual(await echoed({ method: "DELETE", body: new TextEncoder().encode(large) }), ["DELETE", "/", null, large]);
  for (const request of [{ headers: { Name: "a\r\nb: c" } }, { headers: { "a: b": "c" } }, { method: "GET /a" }]) {
    await assert.rejects(send(request), TypeError);
  }
  assert.equal(sockets.length, 1);
});

test("a connection with unrequested input is not reused", async (context) => {
  const { send, sockets } = await serve(context, respondWith(`${EMPTY}HTTP/1.1 500 Excess\r\n\r\n`));
  assert.deepEqual([(await send()).status, (await send()).status, sockets.length], [200, 200, 2]);
});

test("a request that cannot be resent avoids a connection that was closed just before", async (context) => {
  const { send, sockets } = await serve(context, respondWith(EMPTY));
  await send();
  sockets[0].destroy();
  assert.equal((await send()).status, 200);
});

test("a tunnel that is rejected or never opens fails its request, without the proxy's password", async (context) => {
  for (const [response, timeoutMs, message] of [["HTTP/1.1 407 No\r\n\r\n", 60_000, /status 407/], ["", 50, /no response/]]) {
    const proxy = respondWith(response);
    await serve(context, proxy);
    const { port } = proxy.address();
    const url = new URL(`https://127.0.0.1:${port}`);
    const pool = new ConnectionPool(tunnelDialer(url, () => undefined, new URL(`http://me:s3cr3t@127.0.0.1:${port}`)));
    const error = await pool.send({ method: "GET", url: url.href, headers: {}, timeoutMs }, url).catch((cause) => cause);
    assert.match(error.message, message);
    assert.doesNotMatch(error.message, /s3cr3t/);
  }
});

test("a timeout, an abort and a close each end a silent request and its connection", async (context) => {
  const server = net.createServer((socket) => socket.resume());
  const { send, transport } = await serve(context, server);
  await assert.rejects(send({ timeoutMs: 1 }), /no response within 1 ms/);
  const controller = new AbortController();
  for (const [end, message] of [[() => controller.abort(), /aborted/], [() => transport.close(), /closed/]]) {
    const hasArrived = new Promise((resolve) => server.on("connection", (socket) => socket.on("data", (data) => data.includes("/silent") && resolve(socket))));
    const rejection = assert.rejects(send({ path: "/silent", signal: controller.signal.aborted ? undefined : controller.signal }), message);
    const closed = once(await hasArrived, "close");
    end();
    await Promise.all([rejection, closed]);
  }
});
