"""End-to-end encryption in the JavaScript client, checked against the Python client."""

import asyncio
import json
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl.client import Client as AsyncClient
from sprawl.client.sync import Client
from sprawl.errors import HandlerFailed
from sprawl.testing import Cluster, Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.security.encryption import key_pair

pytestmark = [JAVASCRIPT, pytest.mark.medium]
PYTHON_KEYS, JAVASCRIPT_KEYS = key_pair(), key_pair()
RECIPIENTS = PYTHON_KEYS.public + JAVASCRIPT_KEYS.public
ENCRYPTION = PYTHON_KEYS._replace(public=RECIPIENTS).encryption()

_PROGRAM = """
import assert from "node:assert/strict";
import { Client } from "sprawl-client";
import { Encryption } from "sprawl-client/encryption";

const { url, topic, recipients, privateKeys } = JSON.parse(process.argv[1]);
const encryption = new Encryption({ recipients, privateKeys });
const client = new Client(url, { encryption });
const open = (keys) => new Client(url, { encryption: new Encryption(keys) });
const hex = (data) => Buffer.from(data).toString("hex");
console.log(JSON.stringify((await (async () => { BODY })()) ?? null));
await client.close();
"""


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def url(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    with Node(folder) if request.param == 1 else Cluster(folder, nodes=4) as running:
        yield running.url if request.param == 1 else running.urls[-1]


@pytest.fixture
def topic():
    return f"t-{uuid.uuid4().hex}"


@pytest.fixture
def python(url):
    with Client(url, encryption=ENCRYPTION) as client:
        yield client


@pytest.fixture
def plain(url):
    with Client(url) as client:
        yield client


@pytest.fixture
def javascript(compiled_client, url, topic):
    """Return a function that runs the body of an async function, and returns its result."""
    keys = {"recipients": RECIPIENTS.decode(), "privateKeys": JAVASCRIPT_KEYS.private.decode()}
    argument = json.dumps({"url": url, "topic": topic, **keys})

    def run(body):
        command = [
            "node",
            "--input-type=module",
            "--eval",
            _PROGRAM.replace("BODY", body),
            argument,
        ]
        return json.loads(subprocess.check_output(command, cwd=compiled_client, timeout=60))

    return run


def test_a_manual_run_publishes_the_encrypted_message(javascript, python, topic):
    python.schedules().put(topic, topic=topic, cron="@yearly", data="secret")
    paused, job, resumed = javascript("""
        return [
          await client.pauseSchedule(topic),
          await client.runSchedule(topic),
          await client.resumeSchedule(topic),
        ];""")
    assert (paused["paused"], resumed["paused"]) == (True, False)
    (message,) = python.read(topic, follow=False)
    assert (message.data, message.idempotency_key) == (b"secret", job["id"])


def test_python_decrypts_every_publish_path(javascript, python, topic):
    javascript("""
        const messages = [{ data: "hé", key: "ключ" }, { json: [1], key: "" }, Buffer.of(0, 255), ""];
        for (const message of messages) await client.publish(topic, message);
        await client.publishBatch(topic, messages);
        await client.transaction((tx) => messages.forEach((one) => tx.publish(topic, one)));
        const producer = client.producer();
        await Promise.all(messages.map((one) => producer.publish(topic, one)));
        await producer.publish(topic, { json: "sent as JSON", idempotencyKey: "k" });
        await client.call("PUT", `/v1/schedules/${topic}`, { topic, json: 7, key: "k", every_s: 1 });
    """)
    # The Python client rejects plaintext.
    read = [(message.data, message.content_type) for message in python.read(topic, limit=18)]
    python.schedules().delete(topic)
    each = [("hé".encode(), None), (b"[1]", "application/json"), (b"\0\xff", None), (b"", None)]
    assert read == [*4 * each, (b'"sent as JSON"', "application/json"), (b"7", None)]


def test_a_producer_keeps_the_order_and_fails_messages_singly(javascript, python, topic):
    javascript("""
        const producer = client.producer({ lingerMs: 0 });
        for (let n = 0; n < 300; n++) {
          producer.publish(topic, String(n).padEnd(n % 50 ? 0 : 500_000));
          if (n % 10 === 0) await new Promise((resolve) => setTimeout(resolve));
        }
        const invalid = producer.publish(topic, "\\ud800");
        producer.publish(topic, "300");
        await assert.rejects(invalid, /unpaired surrogate/);
        await producer.flush().catch(() => {});
    """)
    assert [int(message.text) for message in python.read(topic, limit=301)] == list(range(301))


def test_republishing_is_idempotent_across_languages(javascript, python, topic):
    first = python.publish(topic, "a", idempotency_key="k")
    with python.transaction(idempotency_key=topic) as transaction:
        transaction.publish(topic, json=[1])
    ids = javascript("""
        const one = await client.publish(topic, { data: "a", idempotencyKey: "k" });
        const build = (tx) => tx.publish(topic, { json: [1] });
        return [one.id, (await client.transaction(build, { idempotencyKey: topic }))[0].id];
    """)
    assert ids == [first.id, transaction.receipts[0].id]


def test_a_reader_reports_each_failure_in_position(javascript, python, plain, topic):
    python.publish(topic, b"\0\xff", key=b"\xfe")
    plain.publish(topic, "plain")
    python.publish(topic, "hé", key="\ufeffé")
    plain.publish(topic, ENCRYPTION.encrypt("x", "a"), key="b")
    plain.publish(topic, key_pair().encryption().encrypt("x"))
    strict, lenient = javascript("""
        async function readAll(client) {
          const [reader, seen] = [client.read(topic, { limit: 5 }), []];
          for (let cursor; seen.length < 5; ) {
            try {
              for await (const message of reader) {
                seen.push(hex(message.data));
                cursor = reader.cursor;
              }
            } catch (error) {
              assert.equal(error.code, "decryption_failed");
              assert.ok(error.message.includes(error.problem.id));
              if (seen.length === 1) assert.equal(reader.cursor, cursor);
              seen.push(/not encrypted|altered|no matching/.exec(error.message)[0]);
            }
          }
          return seen;
        }
        return [await readAll(client), await readAll(open({ privateKeys, allowPlaintext: true }))];
    """)
    assert strict == ["00ff", "not encrypted", "hé".encode().hex(), "altered", "no matching"]
    assert lenient == ["00ff", b"plain".hex(), *strict[2:]]


def test_allowing_tombstones_allows_no_other_plaintext(javascript, plain, topic):
    plain.publish(topic, key="a", tombstone=True)
    plain.publish(topic, "", key="b")
    strict, lenient = javascript("""
        async function readAll(client) {
          const seen = [];
          for (const offset of [0, 1]) {
            try {
              for await (const one of client.read(topic, { from: `offset:${offset}`, limit: 1 })) {
                seen.push(one.isTombstone);
              }
            } catch (error) {
              seen.push(/allow\\w+/.exec(error.message)[0]);
            }
          }
          return seen;
        }
        return [await readAll(client), await readAll(open({ privateKeys, allowTombstones: true }))];
    """)
    assert strict == ["allowTombstones", "allowPlaintext"]
    assert lenient == [True, "allowPlaintext"]


def test_a_worker_nacks_failures_without_quoting_payloads(javascript, python, plain, topic):
    plain.publish(topic, "plain")
    python.publish_batch(topic, ["secret", "last"])
    seen = javascript("""
        const seen = [];
        const handler = (job) => {
          seen.push(job.text);
          if (job.text === "secret") throw new RangeError(job.text);
          worker.stop();
        };
        const onError = (error) => seen.push(error.code ?? error.name);
        const settings = { max_attempts: 1 };
        const worker = client.worker(topic, handler, { topics: [topic], settings, onError });
        await worker.run();
        return seen;
    """)
    assert seen == ["decryption_failed", "secret", "RangeError", "last"]
    plain.topics().put(f"{topic}.dead")
    letters = repr([(one.data, one.headers) for one in plain.read(f"{topic}.dead", limit=2)])
    assert "RangeError" in letters and "not encrypted" in letters and "secret" not in letters


def test_a_javascript_worker_replies_to_python(javascript, python, topic):
    worker = """
        const worker = client.worker(topic, (job) => {
          if (job.text === "throw") throw new Error("secret");
          if (job.text === "term") job.term("rejected");
          if (job.text === "large") return "x".repeat(900_000);
          if (job.text === "last") worker.stop();
          return job.data;
        }, { topics: [topic], onError() {} });
        await worker.run();
    """
    with ThreadPoolExecutor() as pool:
        running = pool.submit(javascript, worker)
        for text, error in [("throw", "secret"), ("term", "rejected"), ("large", "limit")]:
            with pytest.raises(HandlerFailed, match=error):
                python.request(topic, text)
        assert python.request(topic, "last") == b"last"
        running.result()


async def test_a_python_worker_replies_to_javascript(javascript, url, topic):
    async def handle(message):
        return {"n": int(message.text)}

    requester = """
        assert.deepEqual(await client.request(topic, "7"), { n: 7 });
        await assert.rejects(client.request(topic, "x"), { code: "handler_failed" });
        const [other, plain] = [`${topic}-plain`, new Client(url)];
        plain.worker(other, () => "plaintext", { topics: [other] }).run();
        await assert.rejects(client.request(other, "x"), { code: "decryption_failed" });
        await plain.close();
    """
    async with AsyncClient(url, encryption=ENCRYPTION) as client:
        worker = client.worker(topic, handle, topics=[topic])
        running = asyncio.create_task(worker.run(handle_signals=False))
        try:
            await asyncio.to_thread(javascript, requester)
        finally:
            worker.stop()
            await running


def test_incomplete_settings_and_generic_calls_send_nothing(javascript):
    sent = javascript("""
        const sent = [];
        const transport = { send: async (request) => (sent.push(request), { status: 400 }) };
        const using = (keys) => new Client(url, { transport, encryption: new Encryption(keys) });
        const [consumer, publisher] = [using({ privateKeys }), using({ recipients })];
        const rejects = (pattern, ...calls) =>
          Promise.all(calls.map((call) => assert.rejects(async () => call(), pattern)));
        await rejects(/no recipients/,
          () => consumer.publish(topic, "x"),
          () => consumer.publishBatch(topic, ["x"]),
          () => consumer.producer(),
          () => consumer.request(topic, "x"),
          () => consumer.transaction((tx) => tx.publish(topic, "x")),
          () => consumer.call("PUT", "/v1/schedules/s", { topic, payload: "x", every_s: 1 }));
        await rejects(/no privateKeys/,
          () => publisher.read(topic),
          () => publisher.worker(topic, () => {}),
          () => publisher.request(topic, "x"));
        const paths = ["/publish/", "/v1/x/../transactions", "/v1/topics/t/%6dessages?partition=0"];
        await rejects(/does not encrypt/,
          () => publisher.call("PUT", "/v1/topics/t/replies/1", { json: "x" }),
          ...paths.map((path) => () => publisher.call("post", path, {})));
        await rejects(/exactly one/, () => publisher.call("PUT", "/v1/schedules/s", { data: "x" }));
        await rejects(TypeError,
          () => new Client(url, { encryption: { recipients } }),
          () => new Client(url, encryption),
          () => new Client(url, { recipients }),
          () => new Client(url, { e2e: { privateKeys } }),
          () => consumer.publish(topic, "x", { encryption }),
          () => Client.fromEnv(encryption),
          () => new Client(url, { encrypt: encryption }),
          () => new Encryption({ recipients, allowPlaintext: "false" }),
          () => new Encryption({ recipients, private_keys: privateKeys }));
        return sent;
    """)
    assert sent == []


def test_a_caller_can_reuse_the_body_of_a_pending_call(javascript):
    sent = javascript("""
        const [sent, body] = [[], {}];
        const transport = { send: async (request) => (sent.push(request.body), { status: 400 }) };
        const clients = [new Client(url, { transport }), new Client(url, { transport, encryption })];
        const calls = clients.map((one, index) => {
          body.partitions = index + 1;
          return one.call("PUT", "/v1/topics/t", body);
        });
        body.partitions = 9;
        await Promise.allSettled(calls);
        return sent;
    """)
    assert set(sent) == {'{"partitions":1}', '{"partitions":2}'}


def test_every_altered_byte_and_every_truncation_is_detected(javascript):
    javascript("""
        const envelope = await encryption.encrypt("secret", "k");
        assert.equal(hex(await encryption.decrypt(envelope, "k")), hex("secret"));
        for (const [at, byte] of envelope.entries()) {
          for (const altered of [envelope.with(at, byte ^ 1), envelope.subarray(0, at)]) {
            await assert.rejects(encryption.decrypt(altered, "k"), { code: "decryption_failed" });
          }
        }
    """)


def test_a_data_key_is_shared_with_distinct_nonces_until_it_expires(javascript):
    javascript("""
        const [first, second] = await Promise.all([encryption.encrypt(""), encryption.encrypt("")]);
        const header = (envelope) => hex(envelope.subarray(0, -28));
        assert.equal(header(first), header(second));
        assert.notEqual(hex(first), hex(second));
        const now = performance.now.bind(performance);
        performance.now = () => now() + 300_000;
        assert.notEqual(header(first), header(await encryption.encrypt("")));
    """)


def test_keys_load_in_common_encodings_and_errors_do_not_quote_them(javascript):
    javascript(r"""
        const { generateKeyPairSync } = await import("node:crypto");
        const pem = (type, options) =>
          generateKeyPairSync(type).privateKey.export({ type: "pkcs8", format: "pem", ...options });
        const envelope = await encryption.encrypt("x");
        for (const source of [
          privateKeys.replaceAll("\n", "\\n"),
          Buffer.from("\ufeff" + privateKeys.replaceAll("\n", "\r\n")),
          pem("x25519") + privateKeys,
          [pem("x25519"), Buffer.from(privateKeys)],
        ]) await new Encryption({ privateKeys: source }).decrypt(envelope);
        for (const [cause, options] of Object.entries({
          "needs recipients": {},
          "not its path": { recipients: "billing.pub" },
          "UTF-8": { privateKeys: Buffer.from("\ufeff" + privateKeys, "utf16le") },
          "no public key": { recipients: privateKeys },
          "no private key": { privateKeys: recipients },
          "incomplete": { privateKeys: privateKeys.slice(0, -10) },
          "no valid X25519": { privateKeys: pem("ed25519") },
          "password": { privateKeys: pem("x25519", { cipher: "aes-256-cbc", passphrase: "abcd" }) },
        })) {
          const isExpected = ({ message }) => message.includes(cause) && !message.includes("MC4C");
          assert.throws(() => new Encryption(options), isExpected);
        }
        const lowOrder = recipients.replace(/(MCowBQYDK2VuAyEA).{43}/, "$1" + "A".repeat(43));
        await assert.rejects(new Encryption({ recipients: lowOrder }).encrypt("x"), /cannot encrypt/);
    """)
