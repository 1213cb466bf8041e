"""Queues, exchanges and consumers through Kombu's API, on one node and on four."""

import cProfile
import json
import math
import pstats
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest
from kombu import Connection, Exchange
from kombu.exceptions import ChannelError, ContentDisallowed, OperationalError

from sprawl.celery import _receiver
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, Timeout
from sprawl.limits import LEASE_S_MAX
from tests.celery_transport.deployment import broker_url
from tests.celery_transport.queues import consume, declare, publish, receive
from tests.clients.proxy import open_proxy
from tests.support.api.calls import ask
from tests.support.api.job_history import read_history
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import TIMEOUT_S, until
from tests.support.ports import free_port


def test_bodies_and_headers_arrive_intact(connection):
    queue, headers = declare(connection), {"at": datetime.now(UTC), "nested": {"a": [None]}}
    for body, options in [
        ({"é": "😀"}, {}),
        ({"a": 1}, {"compression": "zlib"}),
        (bytes(range(256)), {"content_type": "application/data"}),
    ]:
        publish(connection, body, headers=dict(headers), **options)
        message = until(queue.get)
        assert message.payload == body
        assert {name: message.headers[name] for name in headers} == headers


def test_only_an_envelope_with_typed_values_runs_the_type_hook(connection):
    """The hook costs a worker one Python call for each JSON object."""
    queue, now = declare(connection), datetime.now(UTC)
    for value in (10**20 - 1, "\ud800", now):
        publish(connection, {"at": now}, headers={"value": value})
        with cProfile.Profile() as profile:
            message = until(queue.get)
        called = pstats.Stats(profile).get_stats_profile().func_profiles
        assert ("object_hook" in called) == (value is now)
        assert (message.headers["value"], message.payload) == (value, {"at": now})


def test_a_prefetched_message_whose_lease_has_run_out_does_not_start(connection, monkeypatch):
    """After a pause of the process, the pool can be ready before the client's loop has run."""
    received = consume(connection, declare(connection))
    publish(connection, {})
    message = receive(connection, received)
    with monkeypatch.context() as patch:
        patch.setattr(_receiver, "time", SimpleNamespace(monotonic=lambda: math.inf))
        assert not message.channel.start_task(message.delivery_tag)
    again = receive(connection, received)
    assert again.delivery_tag != message.delivery_tag
    assert again.channel.start_task(again.delivery_tag)


def test_a_consumer_decodes_only_accepted_content_types(connection):
    received = consume(connection, declare(connection), accept=["pickle"])
    publish(connection, {})
    with pytest.raises(ContentDisallowed):
        receive(connection, received).decode()


def test_any_queue_name_gets_its_own_topic(connection):
    names = ["a", "a.dead", "a@b", "a~40b", ".a..*.", "é" * 200, "é" * 201]
    queues = [declare(connection, name) for name in names]
    for name in names:
        publish(connection, name, name)
    assert [until(queue.get).payload for queue in queues] == names


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize(
    ("kind", "pattern", "expected"),
    [
        ("direct", "a.b", ["a.b"]),
        ("topic", "a.*", ["a.b"]),
        ("topic", "#.b", ["b", "a.c.b", "a.b"]),
        ("fanout", "", ["a", "b", "a.c.b", "a.b"]),
    ],
)
def test_bindings_apply_to_other_connections(connection, exclusive, kind, pattern, expected):
    queue = declare(connection, "jobs", Exchange("news", kind), pattern, exclusive=exclusive)
    with connection.clone() as other:
        for key in ("a", "b", "a.c.b", "a.b"):
            publish(other, key, key, exchange="news")
    assert [until(queue.get).payload for _ in expected] == expected


def test_durable_and_temporary_queues_share_an_exchange_until_unbound(connection):
    exchange = Exchange("news", "fanout")
    queues = [declare(connection, f"q{n}", exchange, exclusive=n == 1) for n in range(2)]
    publish(connection, 1, exchange="news")
    for queue in queues:
        until(queue.get).ack()
        queue.queue_unbind()
    with connection.clone() as other:
        publish(other, 2, exchange="news")
        for queue in queues:
            publish(other, 3, queue.name)
    assert [until(queue.get).payload for queue in queues] == [3, 3]


def test_queues_share_the_prefetch_limit_and_take_turns(connection):
    queues = [declare(connection, name) for name in ("empty", "a", "b")]
    for name in "a" * 10 + "b" * 10:
        publish(connection, name, name)
    received = consume(connection, *queues, prefetch_count=1)
    receive(connection, received)
    publish(connection, "late", "empty")
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0.2)
    for _ in range(8):
        received[-1].ack()
        receive(connection, received)
    assert {message.payload for message in received} == {"a", "b", "late"}


def test_an_unavailable_queue_does_not_block_the_others(cluster, connection, namespace):
    queues = [declare(connection, name) for name in ("down", "up")]
    for name in ("down", "up"):
        publish(connection, name, name)
    with open_proxy(cluster[0].url) as proxy, Connection(broker_url([proxy], namespace)) as worker:
        proxy.rejections[f"/v1/subscriptions/{namespace}.queue.down:pull"] = 503
        received = consume(worker, *queues, prefetch_count=1)
        receive(worker, received).ack()
        proxy.rejections.clear()
        receive(worker, received).ack()
    assert [message.payload for message in received] == ["up", "down"]


@pytest.mark.parametrize("prefetch_count", [0, 1])
def test_a_consumer_without_acks_drains_a_backlog(connection, client, namespace, prefetch_count):
    queue, topic = declare(connection), f"{namespace}.queue.jobs"
    publish(connection, 1)
    client.publish_batch(topic, [next(client.read(topic, limit=1)).data] * 599)
    received = consume(connection, queue, no_ack=True, prefetch_count=prefetch_count)
    for _ in range(600):
        receive(connection, received)
    until(lambda: client.subscriptions().get(topic).backlog == 0)


def test_closing_returns_messages_without_waiting_for_their_leases(connection):
    queue = declare(connection)
    for number in range(3):
        publish(connection, number)
    with connection.clone(transport_options={"lease_s": 3600}) as other:
        received = consume(other, queue, prefetch_count=2)
        receive(other, received).ack()
        receive(other, received)
    returned = [until(queue.get) for _ in range(2)]
    assert {m.payload: m.delivery_info["redelivered"] for m in returned} == {1: True, 2: False}


def test_rejected_and_malformed_messages_become_dead_letters(connection, client, namespace):
    queue = declare(connection)
    client.publish_batch(f"{namespace}.queue.jobs", [b"\xff", b"[]"])
    publish(connection, 1)
    until(queue.get).requeue()
    until(queue.get).reject()
    until(lambda: client.topics().get(f"{namespace}.dead.jobs").messages == 3)


def test_dead_letters_have_no_limit_unless_their_topic_had_one(
    cluster, connection, client, namespace
):
    old, path = f"{namespace}.dead.old", "/v1/topic-diagnoses"
    client.topics().put(old, retention_age_s=14 * 86_400)
    for name, age_s in (("old", 14 * 86_400), ("new", 0)):
        declare(connection, name)
        client.publish(topic := f"{namespace}.dead.{name}", b"task")
        assert client.topics().get(topic).config["retention"]["age_s"] == age_s

    def warnings():
        found = ask(cluster[0], path)["diagnoses"]
        return {one["topic"]: one["code"] for one in found if f"{namespace}.dead." in one["topic"]}

    assert warnings() == {old: "dead_letters_expire"}
    ctl(cluster[0], "topic", "edit", old, "--retention-age", "0").check_returncode()
    assert not warnings()


def test_dlq_ls_names_rejected_tasks(cluster, connection, client, namespace):
    queue, name = declare(connection), f"{namespace}.queue.jobs"
    client.publish_batch(name, [b"\xff", b'{"headers": {"task": "other"}}'])
    publish(connection, 1, headers={"task": "shop.charge\x1b[2J", "id": "id-1"})
    until(queue.get).reject()

    def tasks():
        rows = json.loads(ctl(cluster[0], "dlq", "ls", name, "-o", "json").stdout)
        return len(rows) == 3 and [(row["task"], row["task_id"]) for row in rows if "task" in row]

    assert until(tasks) == [("shop.charge\x1b[2J", "id-1")]
    assert "shop.charge\\x1b[2J  id-1" in ctl(cluster[0], "dlq", "ls", name).stdout
    explained = ctl(cluster[0], "message", "explain", "id-1", "--subscription", name)
    assert explained.stdout.startswith(f"{name}: dead_lettered")
    assert client.dead_letters(name).redrive(ids=["id-1"]).messages == 1
    assert client.cancel("id-1", subscription=name)
    with httpx.Client(base_url=cluster[0].url) as http:
        records = read_history(http, name, 7)
    outcomes = [one["outcome"] for one in records if one.get("id") == "id-1"]
    assert outcomes == ["failed", "dead", "cancelled"]


def test_a_delayed_task_waits_in_the_broker_and_keeps_no_finished_ones(
    connection, client, namespace
):
    queue = declare(connection)
    for days in (1, 1000, -1):
        eta = datetime.now(UTC) + timedelta(days=days)
        publish(connection, days, headers={"task": "t", "eta": eta.isoformat()}, expiration=5)
    assert until(lambda: queue.get(no_ack=True)).payload == -1
    until(lambda: client.topics().get(f"{namespace}.queue.jobs").messages == 0)
    assert queue.get() is None
    assert queue.purge() == 2
    assert queue.queue_declare(passive=True).message_count == 0


def test_a_queue_cannot_take_the_topic_of_a_history(connection):
    declare(connection, "orders")
    with pytest.raises(InvalidRequest, match="is the job history of subscription"):
        declare(connection, "orders.history")

    own = declare(connection, "chat.history")
    declare(connection, "chat")
    publish(connection, "mine", "chat.history")
    assert until(own.get).payload == "mine"


def test_a_deleted_queue_is_unknown_and_starts_empty(connection):
    queue = declare(connection)
    publish(connection, 1)
    queue.delete()
    with pytest.raises(ChannelError, match="no queue 'jobs'"):
        queue.queue_declare(passive=True)
    assert declare(connection).get() is None


def test_declaring_keeps_an_operators_settings(connection, client, namespace):
    declare(connection)
    client.subscriptions().edit(f"{namespace}.queue.jobs", max_attempts=3)
    declare(connection)
    assert client.subscriptions().get(f"{namespace}.queue.jobs").config.max_attempts == 3


def test_temporary_queues_are_deleted_or_expire(url, client, namespace):
    with Connection(url) as connection:
        declare(connection, "a", Exchange("news"), exclusive=True, expires=3600)
        declare(connection, "b", auto_delete=True, expires=1)
    until(lambda: not list(client.subscriptions().list(namespace)))


def test_an_auto_delete_queue_ends_with_its_consumers_connection(connection, client, namespace):
    queue = declare(connection, auto_delete=True)
    with connection.clone() as other:
        received = consume(other, queue)
        publish(connection, 1)
        receive(other, received)
    until(lambda: not list(client.subscriptions().list(namespace)))
    assert declare(connection, auto_delete=True).get() is None


def test_an_abandoned_consumer_does_not_keep_replies(connection):
    queue = declare(connection, auto_delete=True)
    with connection.clone() as abandoned:
        consume(abandoned, queue, no_ack=True)
        with pytest.raises(TimeoutError):
            abandoned.drain_events(timeout=0.05)
        publish(connection, 1)
        assert receive(connection, consume(connection, queue, no_ack=True)).payload == 1


def test_queues_can_be_consumed_in_order(connection):
    queues = [declare(connection, name) for name in "ab"]
    for name in "bbaaa":
        publish(connection, name, name)
    with connection.clone(transport_options={"queue_order_strategy": "priority"}) as worker:
        received = consume(worker, *queues, prefetch_count=1)
        for _ in range(5):
            receive(worker, received).ack()
    assert "".join(message.payload for message in received) == "aaabb"


def test_kombus_retry_after_a_lost_response_is_deduplicated(connection, monkeypatch):
    queue, original = declare(connection), Client.publish

    def lose_response(*arguments, **options):
        original(*arguments, **options)
        monkeypatch.undo()
        raise Timeout("no response")

    monkeypatch.setattr(Client, "publish", lose_response)
    publish(connection, 1, retry=True)
    assert Client.publish is original
    assert queue(connection).queue_declare(passive=True).message_count == 1


def test_a_result_queue_without_an_expiry_allows_late_reads(connection, client, namespace):
    declare(connection, "results", auto_delete=True)
    [subscription] = until(lambda: list(client.subscriptions().list(namespace)))
    config = client.subscriptions().get(subscription.name).config
    assert (config.idle_expiry_s, config.lease_s) == (86_400, LEASE_S_MAX)


def test_a_consumer_recreates_its_temporary_queue(connection, client, namespace):
    received = consume(connection, declare(connection, "a", Exchange("news"), "k", exclusive=True))
    [subscription] = until(lambda: list(client.subscriptions().list(namespace)))
    client.subscriptions().delete(subscription.name)

    def is_receiving():
        publish(connection, 1, "k", exchange="news")
        with suppress(TimeoutError):
            connection.drain_events(timeout=0.2)
        return received

    until(is_receiving)


def test_deleting_a_durable_subscription_makes_celery_reconnect(connection, client, namespace):
    consume(connection, declare(connection))
    client.subscriptions().delete(f"{namespace}.queue.jobs")
    with pytest.raises(connection.connection_errors, match="jobs"):
        connection.drain_events(timeout=TIMEOUT_S)


@pytest.mark.long
def test_an_ack_survives_a_forked_childs_close_and_an_exit(connection, url, client, namespace):
    declare(connection)
    publish(connection, 1)
    program = f"""if True:
        import os, kombu, sprawl.celery
        connection = kombu.Connection({url!r})
        message = connection.SimpleQueue("jobs").get(timeout=60)
        if os.fork() == 0:
            connection.close()
            os._exit(0)
        assert os.wait()[1] == 0
        message.ack()
    """
    subprocess.run([sys.executable, "-c", program], check=True)
    until(lambda: client.subscriptions().get(f"{namespace}.queue.jobs").backlog == 0)


@pytest.mark.long
def test_users_of_other_brokers_import_only_the_entry_point():
    program = """if True:
        import sys, kombu
        kombu.Connection("memory://").SimpleQueue("jobs").put(1)
        print(*sorted(name for name in sys.modules if name.startswith("sprawl")))
    """
    imported = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert imported.split() == ["sprawl", "sprawl.celery"]


def test_an_unreachable_broker_is_an_operational_error():
    with (
        Connection(f"sprawl://127.0.0.1:{free_port()}") as connection,
        pytest.raises(OperationalError, match=str(connection.port)),
    ):
        connection.ensure_connection(max_retries=0)


def test_invalid_settings_are_named(connection):
    with pytest.raises(InvalidRequest, match='namespace "a b"'):
        connection.clone(virtual_host="a b").connect()
    with pytest.raises(InvalidRequest, match=r"lease_s .* not '5'"):
        connection.clone(transport_options={"lease_s": "5"}).connect()
    with pytest.raises(InvalidRequest, match=r"priority_steps .* not 3"):
        connection.clone(transport_options={"priority_steps": 3}).connect()
    for option in ("global_keyprefix", "queue_name_prefix"):
        with pytest.raises(InvalidRequest, match=f"{option} .* namespace"):
            connection.clone(transport_options={option: "staging"}).connect()
    with pytest.raises(ChannelError, match="unsupported type 'headers'"):
        declare(connection, "jobs", Exchange("news", "headers"))
