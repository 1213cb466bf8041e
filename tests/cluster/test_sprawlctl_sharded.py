"""``sprawlctl`` and NDJSON publishes on four nodes, where no node stores every slot."""

import json

import httpx
import pytest

from sprawl.client.sync import Client
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.programs.in_process_ctl import sprawlctl

__all__ = ["sprawlctl"]  # fixtures


@pytest.mark.long
def test_every_node_accepts_event_files_and_lists_the_whole_backlog(nodes, sprawlctl):
    cluster = start_sharded(nodes, 4)

    def ctl(node, *arguments, stdin=b""):
        done = sprawlctl("-n", node.url, *arguments, stdin=stdin)
        assert done.status == 0, done.err
        return done.out

    def post(node, target, body):
        url, headers = f"{node.url}/v1/topics/{target}", {"Content-Type": "application/x-ndjson"}
        lines = httpx.post(url, content=body, headers=headers, timeout=60).text.splitlines()
        assert all("offset" in json.loads(line) for line in lines), lines
        return len(lines)

    def printed(topic):
        return ctl(cluster[1], "sub", topic, "--from=earliest", "-e", "-o=ndjson").encode()

    def contents(topic):
        messages = map(json.loads, printed(topic).splitlines())
        return sorted((one["partition"], one["key"], one["payload"]) for one in messages)

    names = [f"s{number}" for number in range(6)]
    for topic in ("events", "keyed", "by-http", "by-ctl"):
        ctl(cluster[0], "topic", "create", topic, "--partitions=12")
    for name in names:
        ctl(cluster[0], "subscription", "create", name, "events", "keyed")
    for node in cluster:
        assert post(node, "events/messages?value=json", b'{"id":1}\r{"id":2}\r') == 2
        assert post(node, "events/messages?value=json", iter([b'{"id":3}\r{"i', b'd":4}'])) == 2
    keyed = "".join(f'{{"key":"k{number}","json":{number}}}\r' for number in range(40))
    assert post(cluster[2], "keyed/messages", keyed) == 40

    assert post(cluster[3], "by-http/messages", printed("keyed")) == 40
    ctl(cluster[3], "pub", "by-ctl", "--ndjson", stdin=printed("keyed"))
    assert contents("by-http") == contents("by-ctl") == contents("keyed")

    with Client(cluster[0].url) as client, client.subscription("s0") as jobs:
        jobs.fetch(1, 30)[0].term()

    def counters(node):
        rows = [line.split() for line in ctl(node, "subscription", "ls").splitlines()]
        backlog, dead = rows[0].index("BACKLOG"), rows[0].index("DEAD_LETTERS")
        return {row[0]: (row[backlog], row[dead]) for row in rows[1:]}

    expected = dict.fromkeys(names, ("56", "0")) | {"s0": ("55", "1")}
    for node in cluster:
        until(lambda node=node: counters(node) == expected)

    # The list stays complete while an owner is down.
    cluster[3].kill()
    assert list(counters(cluster[0])) == names


@pytest.mark.long
@pytest.mark.no_failover
def test_every_node_shows_the_last_messages_of_an_import(nodes, sprawlctl):
    cluster = start_sharded(nodes, 4)

    def ctl(node, *arguments, stdin=b""):
        done = sprawlctl("-n", node.url, *arguments, stdin=stdin)
        assert done.status == 0, done.err
        return done.out

    def publish(keys):
        sheet = "id;note\r\n" + "".join(f'{key};"a\nb"\r\n' for key in keys)
        ctl(cluster[1], "pub", "shop.users", "--csv", "--key-field=id", "-q", stdin=sheet.encode())

    def last_keys(node, topic):
        messages = json.loads(ctl(node, "sub", topic, "--last=20", "-e", "-o=json"))
        return sorted(int(message["key"]) for message in messages)

    def expect(keys):
        for node in cluster:
            until(lambda node=node: last_keys(node, "shop.users") == keys)
            until(lambda node=node: last_keys(node, "shop.*") == keys)

    ctl(cluster[0], "topic", "create", "shop.users", "--partitions=12", "--cleanup-policy=compact")
    publish(range(100, 700))
    publish(range(20))
    expect(list(range(20)))
    publish([0, 1, 2] * 300)
    ctl(cluster[0], "tier", "compact")
    expect(list(range(20)))
    ctl(cluster[0], "topic", "purge", "shop.users", "--yes")
    publish([5, 6])
    expect([5, 6])
