"""No job is skipped, deleted or run early without a sign, on one node and on four."""

import json
import re
import time
import urllib.request
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from websockets.sync.client import connect

from sprawl._native import cursor_decode, cursor_encode
from sprawl.client.timestamps import milliseconds
from tests.support.api.calls import ask, call, payloads, store
from tests.support.api.queues import Queue, fail
from tests.support.api.tiers import publish_lines
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl, ctl_at
from tests.support.polling import until
from tests.support.programs.terminal import sprawlctl_on_terminal

DAY_S = 86_400
TENANT = {"headers": {"tenant": "7"}}
HELD = "no delay or retry or transaction holds them"

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("safeguards"), no_failover=True)) as nodes:
        started = start_sharded(nodes, request.param, SPRAWL_ENABLE_AI="false")
        yield started
        for one in started:
            assert "Traceback" not in one.log.read_text()


@pytest.fixture
def node(cluster):
    return cluster[-1]


def make_queue(node, name, topic=None, **config):
    call(node, "PUT", f"topics/{name}", **{"partitions": 8, **(topic or {})})
    return Queue(node, f"{name}-workers", topics=[name], **config)


def add(node, topic, count, **fields):
    publish_lines(node, topic, [{"payload": "job", "key": str(n), **fields} for n in range(count)])


def diagnosis_of(queue):
    found = queue.stat("diagnosis")
    return found["code"] if found and found["severity"] == "warning" else None


def preview(node, topic, **changes):
    response = call(node, "PUT", f"topics/{topic}?dry_run=true", **changes)
    warnings = response.json().get("warnings", [])
    assert warnings == [one["text"] for one in response.json()["effects"]]
    assert response.headers.get_list("sprawl-warning", split_commas=True) == warnings
    return " ".join(warnings)


def test_retention_waits_for_a_pending_delay(node):
    make_queue(node, "awaited", {"partitions": 1})
    add(node, "awaited", 10, delay_s=14 * DAY_S)
    assert not preview(node, "awaited", retention={"count": 100})
    for limit in ({"count": 4}, {"age_s": DAY_S}):
        assert preview(node, "awaited", retention=limit).endswith(HELD)


def test_header_names_match_in_any_case_and_values_exactly(node):
    queue = make_queue(node, "cased", filter={"headers": {"tenant": "a"}})
    url, ids = f"{node.url}/v1/topics/cased/messages", {}
    for value in "aA":
        request = urllib.request.Request(url, b"job", {"Sprawl-Header-tenant": value})
        with urllib.request.urlopen(request) as response:
            ids[value] = json.load(response)["id"]
    (read,) = ask(node, "/v1/topics/cased/messages?header.TENANT=a")["messages"]
    assert (read["id"], read["headers"]) == (ids["a"], {"Tenant": "a"})
    for value, state in (("a", "waiting"), ("A", "filtered")):
        explained = json.loads(ctl(node, "message", "explain", ids[value], "-o", "json").stdout)
        assert explained["subscriptions"][0]["state"] == state
    fail(queue, queue.take(1))
    queue.call("redrive", filter={"headers": {"tenant": "a"}})
    assert queue.take(1)[0]["headers"]["Tenant"] == "a"


def test_a_filter_is_diagnosed_until_it_matches_and_again_after_an_edit(node):
    queue = make_queue(node, "picky", filter=TENANT)
    add(node, "picky", 30, headers={"tenant_id": "7"})
    until(lambda: not queue.pull() and queue.stat("filtered") == 30)
    assert diagnosis_of(queue) == "filter_rejects_all"
    assert "filter_rejects_all" in ctl(node, "doctor").stdout
    add(node, "picky", 1, **TENANT)
    queue.respond("ack", queue.take(1))
    assert diagnosis_of(queue) is None
    queue.edit(filter={"headers": {"tenant": "8"}})
    assert (diagnosis_of(queue), queue.stat("filtered")) == (None, 30)
    add(node, "picky", 12, **TENANT)
    until(lambda: not queue.pull() and queue.stat("filtered") == 42)
    assert "tenant=8 has rejected 12 messages" in queue.stat("diagnosis")["detail"]


def test_filter_results_survive_a_crash_and_count_once(nodes):
    node = nodes.start("alone", SPRAWL_ENABLE_AI="false")
    wrong = make_queue(node, "wrong", {"retention": {"acknowledged": True}}, filter=TENANT)
    rare = make_queue(node, "rare", {"partitions": 1}, filter=TENANT)
    add(node, "rare", 2, **TENANT)
    for topic in ("wrong", "rare"):
        add(node, topic, 30)
    # The first job stays open, so the restart reads the rejected ones again.
    rare.respond("ack", rare.pull()[1:])
    unfiltered = Queue(node, "unfiltered", topics=["wrong"])
    unfiltered.respond("ack", unfiltered.take(30))
    until(lambda: not wrong.pull() and not payloads(node, "wrong"))
    node.kill()
    node.start()
    for queue, code in ((wrong, "filter_rejects_all"), (rare, None)):
        queue.pull()
        assert (queue.stat("filtered"), diagnosis_of(queue)) == (30, code)


@pytest.mark.parametrize("attempts", [0, 3])
def test_a_preview_says_that_limits_wait_for_a_retry(node, attempts):
    topic = f"attempts-{attempts}"
    queue = make_queue(node, topic, max_attempts=attempts)
    add(node, topic, 1)
    queue.respond("nack", queue.take(1), delay_s=14 * DAY_S)
    assert HELD in preview(node, topic, retention={"age_s": DAY_S})


def test_sprawlctl_asks_before_a_filter_discards_the_backlog(node):
    queue = make_queue(node, "narrowed", {"partitions": 1})
    add(node, "narrowed", 3)
    command = "subscription", "edit", queue.name, "--header", "tenant=7", "-n", node.url
    for answer, expected in (("n", {"headers": {}}), ("y", TENANT)):
        with sprawlctl_on_terminal(*command) as terminal:
            terminal.read_until("anyway?")
            terminal.type_line(answer)
            terminal.wait()
        assert queue.stat("config")["filter"] == expected


def test_every_limit_names_a_subscription_only_while_it_threatens_its_backlog(node):
    queue = make_queue(node, "limits", {"partitions": 1}, **{"from": "latest"})
    for _ in range(2):
        publish_lines(node, "limits", [{"payload": "job"}] * 10)
    limits = [{"retention": {name: 5}} for name in ("age_s", "count", "bytes")]
    changes = [*limits, {"cleanup_policy": "compact"}, {"compaction": True}]
    for change in changes:
        assert f"of subscription {queue.name}" in preview(node, "limits", **change)
    assert not preview(node, "limits", retention={"count": 20, "bytes": 10**6})
    assert not preview(node, "limits", retention={"acknowledged": True})
    queue.respond("ack", queue.take(20))
    assert not any("unread" in preview(node, "limits", **change) for change in changes)
    assert "deletes up to 20 stored" in preview(node, "limits", retention={"acknowledged": True})


@pytest.mark.parametrize(
    ("topic", "change"),
    [
        ({"ttl_s": DAY_S}, {"cleanup_policy": "compact"}),
        ({}, {"cleanup_policy": "compact", "ttl_s": 0}),
    ],
    ids=["topic", "message"],
)
def test_a_dry_run_rejects_compaction_with_a_ttl(node, topic, change):
    name = f"expiring-{len(topic)}"
    call(node, "PUT", f"topics/{name}", partitions=8, **topic)
    store(node, name, "job", params={"partition": 7}, headers={"Sprawl-TTL": "1d"})
    for query in ("?dry_run=true", ""):
        response = httpx.put(f"{node.url}/v1/topics/{name}{query}", json=change, timeout=60)
        assert (response.status_code, response.json()["code"]) == (409, "topic_conflict")


def test_a_seek_reports_the_jobs_that_are_not_due(node):
    queue = make_queue(node, "passed")
    add(node, "passed", 3)
    add(node, "passed", 2, delay_s=DAY_S)
    (effect,) = queue.call("seek", **{"from": "latest"})["effects"]
    assert effect["text"].endswith(
        f"5 unread messages of subscription {queue.name} including 2 not due yet"
    )


@pytest.mark.long
def test_idle_expiry_waits_for_jobs_that_are_not_due(node):
    call(node, "PUT", "topics/on-demand", partitions=8)
    add(node, "on-demand", 8, delay_s=DAY_S)
    call(node, "PUT", "topics/abandoned", partitions=8)
    add(node, "abandoned", 8, delay_s=DAY_S)
    add(node, "abandoned", 1)
    kept, *expired = (
        Queue(node, f"idle-{number}", topics=[topic], idle_expiry_s=1, ack=ack)
        for number, (topic, ack) in enumerate(
            [("on-demand", "explicit"), ("on-demand", "auto"), ("abandoned", "explicit")]
        )
    )
    until(lambda: all(httpx.get(node.url + one.path).status_code == 404 for one in expired))
    time.sleep(1)
    assert kept.stat("backlog") == 8


def test_a_retry_beyond_the_retention_is_held(node):
    queue = make_queue(node, "retried", {"retention": {"age_s": DAY_S}}, max_attempts=0)
    add(node, "retried", 1)
    queue.respond("nack", queue.take(1), delay_s=2 * DAY_S)
    assert diagnosis_of(queue) is None


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"hold_retention": False}, "retention count of 5 messages then deletes up to 15"),
        ({"filter": TENANT}, "filter skips up to 20 unread"),
        ({"on_full": "drop_oldest", "max_in_flight": 3, "order": "none"}, "drops up to 17"),
        ({"idle_expiry_s": 600}, "idle_expiry_s"),
    ],
)
def test_a_subscription_edit_that_discards_jobs_warns(node, change, warning):
    topic = next(iter(change))
    queue = make_queue(
        node, topic, {"partitions": 1, "retention": {"count": 5}}, hold_retention=True
    )
    add(node, topic, 20, delay_s=DAY_S)
    path = f"subscriptions/{queue.name}?replace=true"
    response = call(node, "PUT", path, **queue.stat("config") | change)
    assert warning in response.headers["sprawl-warning"]
    response = call(node, "PUT", path, **queue.stat("config") | {"lease_s": 99})
    assert "sprawl-warning" not in response.headers


@pytest.mark.parametrize("partitions", [1, 8])
def test_the_manuals_copy_keeps_due_times_and_ttls(node, partitions):
    topic = f"orders{partitions}"
    manual = (Path(__file__).parents[2] / "docs/reference/import.md").read_text()
    recipe = re.search(r"sprawlctl (sub .*) \| sprawlctl (pub .*)", manual.replace("orders", topic))
    call(node, "PUT", f"topics/{topic}", partitions=partitions)
    queue = make_queue(node, f"{topic}-copy")
    jobs = {
        "later": {"delay_s": 14 * DAY_S, "ttl_s": 15 * DAY_S},
        "brief": {"ttl_s": 600},
        "plain": {},
    }
    publish_lines(node, topic, [{"payload": name, **fields} for name, fields in jobs.items()])

    def read(name):
        return {one["payload"]: one for one in ask(node, f"/v1/topics/{name}/messages")["messages"]}

    original, exported = read(topic), ctl(node, *recipe[1].split()).stdout
    last = ctl(node, "sub", topic, "--last", "3", "-e", "-o", "ndjson").stdout
    assert sorted(last.splitlines()) == sorted(exported.splitlines())
    older = original["brief"] | {"payload": "older", "ttl_s": DAY_S}
    expired = original["brief"] | {"payload": "expired", "expires": "2020-01-01T00:00:00Z"}
    lines = f"{exported}{json.dumps(older)}\n{json.dumps(expired)}\n"
    done = ctl_at(node.url, *recipe[2].split(), stdin=lines)
    assert done.returncode == 0 and "1 expired" in done.stderr
    publish_lines(node, f"{topic}-copy", [original["later"] | {"payload": "http"}])
    copy = read(f"{topic}-copy")
    by_id = ask(node, f"/v1/messages/{original['later']['id']}")
    assert copy["later"]["at"] == copy["http"]["at"] == original["later"]["at"] == by_id["at"]
    for name, source in (("later", by_id), ("brief", original["brief"]), ("older", older)):
        assert 0 <= milliseconds(copy[name]["expires"]) - milliseconds(source["expires"]) < 60_000
    assert not copy["plain"].keys() & {"at", "ttl_s", "expires"}
    delivered = queue.take(3) + queue.pull()
    assert sorted(one["payload"] for one in delivered) == ["brief", "older", "plain"]


def test_a_long_cursor_fits_the_url_of_every_format(cluster, node):
    store(node, "wide.live", "seen")
    entries = cursor_decode(ask(node, "/v1/topics/wide.live/messages")["cursor"])
    store(node, "wide.live", "new")
    # A pattern's cursor can include topics that were purged since.
    entries += [(1 + n // 8, n % 8, n % 2 << 31, n % 2 * 10**12) for n in range(2_040)]
    cursor = cursor_encode(entries)
    assert len(cursor) > 28_000
    path = f"/v1/topics/wide.*/messages?limit=1&from=cursor:{cursor}"
    for member in cluster:
        assert ask(member, path)["messages"][0]["payload"] == "new"
        line = httpx.get(member.url + path, headers={"Accept": "application/x-ndjson"}, timeout=60)
        assert line.json()["payload"] == "new"
        with connect(member.url.replace("http", "ws") + path) as socket:
            socket.send('{"credit":{"bytes":1}}')
            assert json.loads(socket.recv(60))["payload"] == "new"
