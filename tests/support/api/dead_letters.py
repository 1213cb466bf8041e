"""Dead-letter scenarios that must give the same result on one node and on several."""

import time
from base64 import urlsafe_b64decode
from hashlib import blake2b

import httpx

from sprawl._native import encode_batch
from sprawl.client.sync import Client
from sprawl.limits import KEY_BYTES_MAX, REASON_LENGTH_MAX
from tests.support.api.queues import Queue
from tests.support.api.tiers import WAIT_S, ask, publish_lines, put, read
from tests.support.polling import until

HEADERS = {
    "many": [(b"h%d" % at, b"%d" % at) for at in range(64)],
    "large": [(b"a", b"\xff" * 8_191), (b"b", b"b" * 8_191)],
    "odd": [(b"null", None), (b"twice", b"1"), (b"twice", b""), (b"dead-letter-note", b"mine")],
}


def listed(queue):
    """Return the subscription's listed dead letters, once none is pending."""
    until(lambda: not queue.stat("dead"), "dead letters are stored")
    with Client(queue.node.url) as client:
        return list(client.dead_letters(queue.name).list())


def run_job(queue, action, **body):
    """Redrive or purge dead letters, and return how many were handled."""
    queue.call(action, **body)
    until(lambda: ask(queue.node, f"{queue.path}:redrive")["state"] != "running", "the job ends")
    job = ask(queue.node, f"{queue.path}:redrive")
    assert job["state"] == "done", job
    return job["messages"]


def fail_again_after_seek(node, name):
    queue = Queue(node, name)
    queue.publish("job")
    for count, action in enumerate(("purge-dead-letters", "redrive"), 1):
        queue.respond("term", queue.take(1))
        assert (len(listed(queue)), queue.stat("dead_letters")) == (1, count)
        assert run_job(queue, action) == 1
        if action == "redrive":
            queue.respond("ack", queue.take(1))
        queue.call("seek", **{"from": "earliest"})
    queue.respond("term", queue.take(1))
    assert (len(listed(queue)), queue.stat("dead_letters")) == (1, 3)


def fail_again_after_resubscribing(node, name):
    queue = Queue(node, name)
    queue.publish("job")
    for count in (1, 2, 3):
        queue.respond("term", queue.take(1))
        assert len(listed(queue)) == count
        queue.edit(topics=[f"{name}-other"])
        queue.edit(topics=[name])


def crash_while_storing(node, name, crash):
    """Call ``crash`` as the dead letters of a second failure are stored, and count them all."""
    put(node, name, partitions=8)
    queue, keys = Queue(node, name, topics=[name]), [str(number) for number in range(200)]
    queue.publish("job", keys)
    queue.respond("term", queue.take(len(keys)))
    queue.call("seek", **{"from": "earliest"})
    queue.respond("term", queue.take(len(keys)))
    crash()
    until(lambda: queue.stat("dead_letters") == 2 * len(keys), "all are settled")
    assert sorted(letter.key.decode() for letter in listed(queue)) == sorted(2 * keys)


def idempotency_key(message):
    """Return the key that version 0.3.0 gives a dead letter, if the only seek was at creation."""
    # An ack id contains the subscription id plus the seek count.
    subscription_id = int.from_bytes(urlsafe_b64decode(message["ack_id"])[2:10]) - 1
    name = f"1/{message['id']}".encode()
    return blake2b(name, key=subscription_id.to_bytes(8), digest_size=16).hexdigest()


def finish_a_partly_stored_batch(node, name):
    """An earlier leader has stored every third dead letter, but has not settled its message."""
    put(node, name, partitions=4)
    put(node, f"{name}.dead", partitions=5)
    queue, keys = Queue(node, name, topics=[name]), [str(number) for number in range(90)]
    queue.publish("job", keys)
    messages = queue.take(len(keys))
    earlier = [
        {"key": one["key"], "payload": "earlier", "idempotency_key": idempotency_key(one)}
        for one in messages[::3]
    ]
    publish_lines(node, f"{name}.dead", earlier)
    queue.respond("term", messages)
    letters = queue.dead_letters()
    assert sorted(letter["key"] for letter in letters) == sorted(keys)
    assert sum(letter["payload"] == "earlier" for letter in letters) == len(earlier)
    assert queue.stat("dead_letters") == len(keys)


def pass_rejected_letters(node, name):
    """Rejected dead letters precede the others, and are stored once the limit is raised."""
    put(node, f"{name}.dead", max_message_bytes=1_024)
    queue = Queue(node, name)
    queue.publish("x" * 2_000, [f"large-{number}" for number in range(300)])
    queue.publish("job", "abc")
    queue.respond("term", queue.take(303), reason="invalid")
    until(lambda: queue.stat("dead_letters") == 3, "the small dead letters are stored")
    assert queue.stat("dead") == 300
    put(node, f"{name}.dead", max_message_bytes=4_096)
    reasons = [letter["headers"]["dead-letter-reason"] for letter in queue.dead_letters()]
    assert reasons == ["invalid"] * 303


def park_rejected_letters(node, name):
    """Rejected dead letters do not count towards ``max_in_flight``."""
    put(node, f"{name}.dead", max_message_bytes=1_024)
    queue = Queue(node, name, max_in_flight=2)
    queue.publish("x" * 2_000, "abcde")
    queue.publish("job", "f")
    for count in (2, 2):
        queue.respond("term", queue.take(count))
    large, job = sorted(queue.take(2), key=lambda message: message["key"])
    queue.respond("term", [large])
    queue.respond("ack", [job])
    assert (job["payload"], queue.stat("dead")) == ("job", 5)
    put(node, f"{name}.dead", max_message_bytes=4_096)
    assert len(listed(queue)) == 5


def terminate_a_backlog(node, name, partitions=1):
    """Terminate more jobs than ``max_in_flight``, with two jobs for each key."""
    put(node, name, partitions=partitions)
    queue = Queue(node, name, topics=[name], max_in_flight=100)
    keys = [str(number) for number in range(500)]
    queue.publish("first", keys)
    queue.publish("second", keys)
    remaining = 2 * len(keys)
    while remaining:
        messages = until(lambda: queue.pull(max=1_000, wait_s=20), "more jobs arrive")
        queue.respond("term", messages)
        remaining -= len(messages)
    by_key = {key: [] for key in keys}
    for letter in queue.dead_letters():
        by_key[letter["key"]].append(letter["payload"])
    assert by_key == {key: ["first", "second"] for key in keys}


def terminate_after_ttl(node, name):
    queue = Queue(node, name, lease_s=600)
    queue.publish("job", ttl_s=3)
    messages = queue.take(1)
    until(lambda: not read(node, name).json().get("messages"), "the message expires")
    queue.respond("term", messages)
    assert listed(queue) == []
    assert [queue.stat(one) for one in ("dead_letters", "lost", "backlog")] == [0, 1, 0]


def keep_every_byte(node, name, headers, size=10):
    """Dead-letter and redrive a record twice, and compare each copy with the original."""
    queue = Queue(node, name)
    key, value = b"\xfe" * KEY_BYTES_MAX, b"\xff" * size
    httpx.post(
        f"{node.url}/v1/topics/{name}/messages",
        content=encode_batch([(key, value, headers, time.time_ns() // 1_000_000)]),
        headers={"Content-Type": "application/x-sprawl-batch"},
        timeout=WAIT_S,
    ).raise_for_status()
    for _ in range(2):
        queue.respond("term", queue.take(1), reason="\N{FIRE}" * REASON_LENGTH_MAX)
        (letter,) = listed(queue)
        assert (letter.key, letter.data) == (key, value)
        assert letter.header_list[: len(headers)] == headers
        assert run_job(queue, "redrive") == 1
    with Client(node.url) as client, client.subscription(name) as jobs:
        copy = next(iter(jobs))
        assert (copy.key, copy.data, copy.header_list[:-4]) == (key, value, headers)


def change_dead_letter_topic(node, name, restart=lambda: None):
    queue = Queue(node, name)
    put(node, f"{name}-second", partitions=3)
    for topic, keys in ((f"{name}-second", "ab"), (f"{name}-third", "cd"), (f"{name}-last", "ef")):
        queue.publish("job", keys)
        queue.respond("term", queue.take(2))
        queue.edit(dead_letter=topic)
    restart()
    found = {letter.key.decode(): letter.topic.removeprefix(name) for letter in listed(queue)}
    assert [found[key] for key in "ace"] == [".dead", "-second", "-third"]

    keys, start = [], "earliest"
    for _ in range(20):
        page = ask(node, f"{queue.path}/dead-letters?limit=1&from={start}")
        keys, start = keys + [one["key"] for one in page["messages"]], f"cursor:{page['cursor']}"
        if page["up_to_date"]:
            break
    assert (sorted(keys), page["up_to_date"]) == (list("abcdef"), True)

    assert run_job(queue, "redrive", limit=3) == 3
    queue.respond("ack", queue.take(3))
    queue.edit(dead_letter=f"{name}.dead")
    assert len(listed(queue)) == run_job(queue, "purge-dead-letters") == 3
    assert listed(queue) == read(node, f"{name}-third").json()["messages"] == []


def terminate_in_deleted_topic(node, name):
    queue = Queue(node, name)
    queue.publish("job")
    messages = queue.take(1)
    httpx.delete(f"{node.url}/v1/topics/{name}", timeout=WAIT_S).raise_for_status()
    queue.respond("term", messages)
    assert run_job(queue, "redrive") == queue.stat("dead_letters") == 0
    httpx.post(f"{node.url}/v1/topics/{name}:undelete", timeout=WAIT_S).raise_for_status()
    assert len(listed(queue)) == queue.stat("dead_letters") == 1
