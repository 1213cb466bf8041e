"""Copying messages with ``sprawlctl``, and what it says when there is nothing to print."""

import json
import re
import uuid
from functools import partial

import httpx
import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl._native import encode_batch
from sprawl.cli.ctl.messages.line_splitter import LineSplitter
from sprawl.client.codec import RepeatedHeaders
from sprawl.client.sync import Client
from sprawl.limits import (
    INFLATED_BYTES_MAX,
    KEY_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    RECORD_HEADERS_SHOWN_MAX,
)
from tests.support.programs.in_process_ctl import sprawlctl
from tests.support.programs.terminal import sprawlctl_on_terminal

__all__ = ["sprawlctl"]  # fixtures


@pytest.fixture
def ctl(sprawlctl, node):
    return partial(sprawlctl, "-n", node.url)


@pytest.fixture
def topic():
    return f"t{uuid.uuid4().hex}"


@pytest.fixture
def client(node):
    with Client(node.url) as connected:
        yield connected


def contents(client, topic):
    return [
        (one.key, one.data, one.header_list, one.content_type, one.is_tombstone)
        for one in client.read(topic, from_="earliest", follow=False)
    ]


def test_the_output_of_sub_can_be_published_again(ctl, client, topic):
    client.publish(topic, "é\r\n\u2028", key="k", headers={"a": "1", "B": "2"})
    client.publish(topic, b"\xff", key=b"\xfe", headers={"a": b"\xfd"}, content_type="image/png")
    client.publish(topic, json={"a": 1}, headers=RepeatedHeaders([("a", b"1"), ("a", None)]))
    client.publish(topic, "", key="")
    client.publish(topic, key="k", tombstone=True)
    printed = ctl("sub", topic, "--from", "earliest", "-e", "-o", "ndjson").out.encode()
    done = ctl("pub", f"{topic}.copy", "--ndjson", stdin=printed)
    assert (done.status, done.err) == (0, "")
    assert contents(client, f"{topic}.copy") == contents(client, topic)
    assert len(contents(client, topic)) == 5
    assert "use --ndjson" in ctl("pub", f"{topic}.lines", "--lines", stdin=printed).err


def post_extended(node, topic, records, prefer="extended-records"):
    return httpx.post(
        f"{node.url}/v1/topics/{topic}/messages?partition=0",
        content=encode_batch([(*record, 1) for record in records], is_extended=True),
        headers={"Content-Type": "application/x-sprawl-batch", "Prefer": prefer},
        timeout=60,
    )


def test_kafka_records_beyond_the_limits_of_http_are_copied_in_order(ctl, client, node, topic):
    records = [
        (b"a", b"ordinary", None),
        (b"k" * (KEY_BYTES_MAX + 1), b"long key", None),
        (b"a", b"many headers", [(b"h%d" % number, b"v") for number in range(100)]),
        (b"a", b"ordinary", None),
        (None, b"large header", [(b"h", b"\xff" * 20_000)]),
        (b"a", None, [(b"", b"empty name"), (b"", None)]),
    ]
    assert post_extended(node, topic, records, prefer="use-reserve").status_code == 413
    assert post_extended(node, topic, records).status_code == 200
    printed = ctl("sub", topic, "--from", "earliest", "-e", "-o", "ndjson").out.encode()
    assert ctl("pub", f"{topic}.copy", "--ndjson", "--dry-run", stdin=printed).status == 0
    for _ in range(2):
        done = ctl("pub", f"{topic}.copy", "--ndjson", "--import-id", topic, stdin=printed)
        assert done.status == 0, done.err
    assert len(contents(client, topic)) == len(records)
    assert contents(client, f"{topic}.copy") == contents(client, topic)


@pytest.mark.long
def test_records_and_headers_count_towards_the_limits_of_compressed_batches(node, topic):
    def post(count, copies):
        builder = DefaultRecordBatchBuilder(2, 1, 0, -1, -1, -1, INFLATED_BYTES_MAX)
        for offset in range(count):
            builder.append(offset, None, None, b"", [("h", None)] * 100_000)
        return httpx.post(
            f"{node.url}/v1/topics/{topic}/messages",
            content=bytes(builder.build()) * copies,
            headers={"Content-Type": "application/x-sprawl-batch", "Prefer": "extended-records"},
            timeout=60,
        )

    # These decompress to 6 and 13 MB.
    for count, copies, limit in (21, 1, "batch_items_max"), (1, 42, "body_inflated_bytes_max"):
        response = post(count, copies)
        assert (response.status_code, limit in response.text) == (413, True)
    assert post(1, 2).status_code == 200


def test_an_extended_record_keeps_its_delay_and_the_size_limit_of_its_topic(ctl, client, topic):
    client.topics().put(topic, max_message_bytes=100_000)
    lines = [
        {"payload": "delayed", "headers": {"": "x"}, "delay_s": 3_600},
        {"payload": "", "key": "k" * 100_001},
        {"payload": "", "header_list": [["a", ""]] * RECORD_HEADERS_SHOWN_MAX},
        {"payload": "", "headers": {"": "x", "\x02": "reserved"}},
        {"payload": "", "headers": {"": "sprawl-delay=5"}},
    ]
    done = ctl("pub", topic, "--ndjson", stdin="\n".join(map(json.dumps, lines)).encode())
    assert (done.status, sorted(re.findall(r"line (\d) was not", done.err))) == (1, list("2345"))
    copy = json.loads(ctl("sub", topic, "--from", "earliest", "-e", "-o", "ndjson").out)
    assert (copy["payload"], copy["headers"], "at" in copy) == ("delayed", {"": "x"}, True)


@pytest.mark.long
def test_the_largest_payload_is_copied_although_json_escapes_each_byte(ctl, client, topic):
    client.publish(topic, bytes(PAYLOAD_BYTES_MAX), key=bytes(KEY_BYTES_MAX))
    printed = ctl("sub", topic, "--from", "earliest", "-e", "-o", "ndjson").out.encode()
    done = ctl("pub", f"{topic}.copy", "--ndjson", stdin=printed)
    assert (done.status, done.err) == (0, "")
    assert contents(client, f"{topic}.copy") == contents(client, topic)


def test_json_with_half_of_a_surrogate_pair_is_published_unchanged(ctl, client, topic):
    event = rb'{"id":"\ud83d\ude00\\ud83d","cut":"\uD83D","\ude00":1}'
    assert ctl("pub", topic, "--lines", "--key-field=id", stdin=event).status == 0
    lines = b'{"key":"k","json":%b}\n' % event + rb'{"payload":"\ud83d"}'
    done = ctl("pub", topic, "--ndjson", stdin=lines)
    assert done.status == 1 and "line 2 was not published: a string has half" in done.err
    stored = [one[:2] for one in contents(client, topic)]
    assert stored == [("\U0001f600\\ud83d".encode(), event), (b"k", event)]


def test_lines_override_options_and_invalid_ones_are_skipped(ctl, client, topic):
    lines = [
        '{"json":null,"ttl_s":3600.0,"headers":{"a":"line"}}',
        "",
        '{"payload":"x","partition":1}',
        '{"payload":"x","ttl_s":1.5}',
        '{"payload":"y","key":"own"}',
    ]
    stdin = "\r".join(lines).encode("utf-16")
    done = ctl(
        "pub", topic, "--ndjson", "--encoding=utf-16", "--key=k", "-H", "a=flag", stdin=stdin
    )
    assert (done.status, re.findall(r"line (\d) was not", done.err)) == (1, ["3", "4"])
    assert contents(client, topic) == [
        (b"k", b"null", [(b"a", b"line")], "application/json", False),
        (b"own", b"y", [(b"a", b"flag")], None, False),
    ]
    assert next(iter(client.read(topic, from_="earliest", follow=False))).ttl_s == 3600


def test_an_event_file_needs_lines(ctl, client, topic):
    events = b'{"id":1}\r\n{"id":2}\r\n'
    done = ctl("pub", topic, "--ndjson", stdin=events)
    assert (done.status, done.err.count("\n"), "use --lines" in done.err) == (1, 1, True)
    assert ctl("pub", topic, "--lines", stdin=events).err == ""
    assert [one[1] for one in contents(client, topic)] == events.split()


@pytest.mark.parametrize(
    ("payload", "advice"),
    [
        ('{"a":1}\r\n{"a":2}', "use --lines"),
        ('{"messages": [{"key":"k","json":1}]}', "jq -c '.messages[]'"),
        ('[{"payload":"a"}]', "jq -c '.[]'"),
        ('{"messages":[{"role":"user"}]}', ""),
        ('{\n "a": {}\n}\n', ""),
    ],
)
def test_pub_warns_about_a_batch(ctl, topic, payload, advice):
    done = ctl("pub", topic, payload)
    assert (done.status, advice in done.err, done.err.count("\n")) == (0, True, int(bool(advice)))


@pytest.mark.parametrize("size", [1, 4, 100])
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\xe9\0\n\xff\xfe", [b"\xe9\0", b"\xff\xfe"]),
        (b"a\rb\nc\rd", [b"a\rb", b"c\rd"]),
        (b"too long\r\na\rb", [None, b"a\rb"]),
    ],
)
def test_lines_keep_a_lone_cr_and_bytes_that_are_not_utf8(data, expected, size):
    splitter = LineSplitter(5)
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    assert [line for chunk in [*chunks, b""] for line in splitter.feed(chunk)] == expected


@pytest.mark.parametrize(
    ("stdin", "options", "remedy"),
    [
        ("a\n".encode("utf-16"), ["--lines"], "--encoding utf-16"),
        ("\ufeffa\n".encode("utf-32-be"), ["--lines"], "save it as UTF-8"),
        ("{}\n".encode("utf-16"), ["--ndjson"], "--encoding utf-16"),
        ("a,b\n1,2\n".encode("utf-16"), ["--csv"], "--encoding utf-16"),
        ("a\n".encode("utf-32"), ["--lines", "--encoding=utf-16"], "another encoding"),
        ("é\n".encode("utf-8-sig"), ["--lines", "--encoding=cp1252"], "another encoding"),
        (b"a\rb\r", ["--lines"], "convert them with tr"),
    ],
)
def test_input_that_would_be_misread_is_rejected(ctl, topic, stdin, options, remedy):
    done = ctl("pub", topic, *options, stdin=stdin)
    assert done.status == 1 and remedy in done.err and "nothing was published" in done.err


def test_sub_explains_a_missing_topic_and_an_empty_read(ctl, client, topic):
    done = ctl("sub", topic)
    assert (done.status, "use --wait" in done.err) == (3, True)
    client.publish(topic, "a")
    done = ctl("sub", topic, "-e")
    assert (done.status, done.out, "add --from earliest" in done.err) == (0, "", True)
    assert ctl("sub", topic, "-e", "--show-cursor").err.startswith("cursor:")


@pytest.mark.medium
def test_sub_waits_for_the_first_message_on_a_terminal(node, client, topic):
    with sprawlctl_on_terminal("-n", node.url, "sub", topic, "--limit", "2") as terminal:
        terminal.read_until("does not exist yet")
        client.publish(topic, "first")
        client.publish(topic, "second")
        assert terminal.wait() == 0
        assert re.findall(r"\] (\w+)", terminal.text) == ["first", "second"]


def test_due_omits_delayed_jobs(ctl, client, topic):
    ctl("subscription", "create", topic, topic)
    client.publish(topic, "now")
    client.publish(topic, "later", delay_s=3_600)
    listed = [line.split() for line in ctl("subscription", "ls").out.splitlines()]
    row = dict(zip(listed[0], next(row for row in listed if row[0] == topic), strict=True))
    assert (row["BACKLOG"], row["DUE"]) == ("2", "1")
    assert ["due", "1"] in map(str.split, ctl("subscription", "show", topic).out.splitlines())


def test_explain_tells_a_seek_from_an_ack(ctl, client, topic):
    ctl("subscription", "create", topic, topic)
    acked, skipped = client.publish(topic, "first"), client.publish(topic, "second")
    ctl("pull", topic, "--ack", "--limit=1")
    client.subscriptions().seek(topic, "latest")
    assert f"{topic}: acknowledged" in ctl("message", "explain", acked.id).out
    assert re.search(f"{topic}: skipped\n.*seek", ctl("message", "explain", skipped.id).out)


def test_tables_have_counters_and_no_json(ctl, client, topic):
    ctl("subscription", "create", topic, topic, f"{topic}.b")
    ctl("schedule", "create", topic, f"{topic}.c", "--every=1d", "-H", "a=1")
    ctl("pub", topic, "x", "--count=3", "-H", "a=1")
    listed = [line.split() for line in ctl("subscription", "ls").out.splitlines()]
    row = dict(zip(listed[0], next(row for row in listed if row[0] == topic), strict=True))
    assert (row["TOPICS"], row["BACKLOG"], row["DEAD_LETTERS"]) == (f"{topic},{topic}.b", "3", "0")
    assert "backlog" not in json.loads(ctl("subscription", "ls", "-o", "json").out)[0]
    for noun in ("topic", "subscription", "schedule"):
        assert not re.search(r'[{\["]', ctl(noun, "show", topic).out), noun
    assert re.search(r"^messages +3$", ctl("topic", "show", topic).out, re.MULTILINE)
    for noun in ("subscription", "schedule"):
        assert ctl(noun, "delete", topic, "--yes").status == 0


@pytest.mark.long
def test_tier_move_says_that_it_moves_all_topics(sprawlctl, start):
    ctl = partial(sprawlctl, "-n", start().url)
    assert "no topics to move" in ctl("tier", "move", "--to=disk").err
    ctl("pub", "archive", "x")
    assert "moves all topics" in ctl("tier", "move", "archive", "--to=disk").err
    assert json.loads(ctl("tier", "move", "--to=disk", "-o=json").out)["topics"] == "all"
