"""A default dead-letter topic has the protection of its sources, on every path."""

import asyncio
import secrets
from contextlib import ExitStack, aclosing, suppress

import httpx
import pytest

from sprawl.client.credentials import default_credentials, resolve_credentials
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.selection import Partition
from sprawl.mirror.target import Target
from tests.support.api.imports import (
    FIRST_TIMESTAMP_MS,
    IMPORT,
    SOURCE,
    history_record,
    import_body,
)
from tests.support.kafka.deployment import unique
from tests.support.kafka.wire import batch
from tests.support.polling import until

SECRET = "4111-1111"


class Queue:
    """An admin's subscription on another team's topic, whose dead letters get a user's prefix."""

    def __init__(self, secured):
        self.secured, self.name, self.source = secured, unique("billing"), unique("cards")
        self.dead, self.path = f"{self.name}.dead", f"/v1/subscriptions/{self.name}"
        self.own = [f"{self.name}.>"]
        self.outsider = secured.user(publish=self.own, read=self.own, manage=self.own)

    def subscribe(self):
        self.secured.call("PUT", self.path, topics=[self.source], **{"from": "earliest"})

    def fail_one(self):
        call = self.secured.call
        call("POST", f"/v1/topics/{self.source}/messages", card=SECRET)
        (message,) = call("POST", f"{self.path}:pull", wait_s=30)["messages"]
        call("POST", f"{self.path}:term", ack_ids=[message["ack_id"]])
        (letter,) = until(lambda: call("GET", f"{self.path}/dead-letters")["messages"])
        return letter


@pytest.fixture
def queue(secured):
    return Queue(secured)


def test_no_request_reaches_the_letters_of_a_forbidden_topic(secured, queue):
    queue.subscribe()
    letter, user, topic = queue.fail_one(), queue.outsider, f"/v1/topics/{queue.dead}"
    forged = {"topic": queue.dead, "payload": "forged"}
    for method, path, body in (
        ("GET", f"{topic}/messages", {}),
        ("GET", topic, {}),
        ("POST", f"{topic}/messages", {"forged": True}),
        ("POST", "/publish", forged),
        ("POST", "/v1/transactions", {"messages": [forged]}),
        ("PUT", f"/v1/schedules/{queue.name}", forged | {"every_s": 60}),
        ("POST", f"{topic}:purge", {}),
        ("DELETE", topic, {}),
        ("POST", "/v1/tickets", {"topics": [queue.dead]}),
        ("PUT", "/v1/subscriptions/@", {"topics": [queue.dead]}),
        ("GET", f"{queue.path}/dead-letters", {}),
    ):
        assert user.status(method, path, **body) == 403, path
    for path in (f"/v1/messages/{letter['id']}", f"/v1/messages/{letter['id']}:explain"):
        assert user.status("GET", path) in (403, 404)
    for member in ("tagged", "$dead_letter_sources"):
        assert user.status("PUT", f"/v1/topics/{queue.name}.own", **{member: {}}) == 400
    assert queue.dead not in user.request("GET", "/v1/topics").text
    for node in secured.nodes:
        with secured.kafka(user.token, node) as wire:
            assert wire.fetch(queue.dead).error_code == ErrorCode.topic_authorization_failed
            produced = wire.produce(queue.dead, batch(b"forged"))
            assert produced.error_code == ErrorCode.topic_authorization_failed


def test_a_pattern_skips_them_and_keeps_working(secured, queue):
    queue.subscribe()
    queue.fail_one()
    user = queue.outsider
    assert user.request("POST", f"/v1/topics/{queue.name}.own/messages", n=1).is_success
    for node in secured.nodes:
        page = user.request("GET", f"/v1/topics/{queue.name}.>/messages", node).json()
        assert [one["topic"] for one in page["messages"]] == [f"{queue.name}.own"]
    body = {"topics": queue.own, "from": "earliest"}
    assert user.request("PUT", "/v1/subscriptions/@", **body).is_success
    pulled = user.request("POST", "/v1/subscriptions/@:pull", wait_s=30).json()["messages"]
    pulled += user.request("POST", "/v1/subscriptions/@:pull", wait_s=1).json()["messages"]
    assert [one["topic"] for one in pulled] == [f"{queue.name}.own"]


def test_a_right_on_the_source_or_for_dead_letters_suffices(secured, queue):
    queue.subscribe()
    queue.fail_one()
    path = f"/v1/topics/{queue.dead}/messages"
    reader = secured.user(read=[*queue.own, queue.source], publish=queue.own)
    for user in (
        reader,
        secured.user(read=[queue.dead]),
        secured.user(fetch=["*.dead"]),
        secured.user(f"allow read topic {queue.dead}"),
    ):
        assert user.status("GET", path) == 200
    assert secured.user(f"allow read topic {queue.name}*").status("GET", path) == 403
    # A redrive would run its message as a job of the source.
    assert reader.status("POST", path, forged=True) == 403


def test_the_protection_outlasts_the_subscription_and_a_rename(secured, queue):
    queue.subscribe()
    queue.fail_one()
    user, admin, topic = queue.outsider, secured.admin, f"/v1/topics/{queue.dead}"
    assert admin.request(secured.nodes[0], "DELETE", queue.path).is_success
    assert user.status("GET", f"{topic}/messages") == 403
    assert user.status("PUT", queue.path, topics=[f"{queue.name}.own"]) == 403
    assert admin.request(secured.nodes[0], "DELETE", topic).is_success
    secured.call("PUT", topic)
    restored = secured.call("POST", f"{topic}:undelete?rename=true")["name"]
    assert user.status("GET", f"/v1/topics/{restored}/messages") == 403


def test_streams_that_were_opened_earlier_get_no_letter(secured, queue):
    user, node = queue.outsider, secured.nodes[-1]
    secured.call("PUT", f"/v1/topics/{queue.dead}")
    headers = user.headers | {"Accept": "application/x-ndjson"}
    with ExitStack() as stack:
        named, pattern = (
            stack.enter_context(
                httpx.stream(
                    "GET",
                    f"{node.url}/v1/topics/{one}/messages?follow=true",
                    headers=headers,
                    timeout=60,
                )
            )
            for one in (queue.dead, *queue.own)
        )
        queue.subscribe()
        queue.fail_one()
        user.request("POST", f"/v1/topics/{queue.name}.own/messages", n=1)
        first = next(line for line in pattern.iter_lines() if '"topic"' in line)
        assert f"{queue.name}.own" in first
        received = []
        with suppress(httpx.RemoteProtocolError):
            received.extend(named.iter_lines())
        assert "dead-letter" not in "".join(received)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["dead", "history"])
def test_mirrored_records_are_protected_before_they_are_stored(secured, queue, kind):
    name = f"{queue.name}.{kind}"
    secured.call("PUT", topic := f"/v1/topics/{name}", mirror=SOURCE)
    fields = {"subscription": queue.name, "topic": queue.source}
    headers = [(f"dead-letter-{field}", value.encode()) for field, value in fields.items()]
    letter = 0, FIRST_TIMESTAMP_MS, None, b"copied", headers

    url, token = secured.nodes[0].url, secured.admin.token
    body = import_body(
        0, [letter if kind == "dead" else history_record(0, queue.name, queue.source)]
    )
    first = httpx.post(
        f"{url}{topic}/messages?partition=0",
        content=body,
        headers=IMPORT | {"Authorization": f"Bearer {token}"},
        timeout=60,
    )
    assert first.status_code == 503

    async def import_as_the_copier():
        with default_credentials(resolve_credentials(token)):
            target = Target((url,))
        async with aclosing(target):
            await target.connect()
            await target.import_records(Partition(name, 0), body)

    asyncio.run(import_as_the_copier())
    assert queue.outsider.request("GET", f"{topic}/messages").status_code == 403


@pytest.mark.long
def test_a_quota_neither_pays_for_them_nor_blocks_them(secured, queue):
    quotas = {"partitions": 1, "stored_bytes": 1_000}
    user = secured.user(publish=queue.own, manage=queue.own, quotas=quotas)
    own = f"/v1/topics/{queue.name}.own/messages"
    until(lambda: user.statuses("POST", own, text="x" * 2_000) == {507})
    queue.subscribe()
    queue.fail_one()
    assert user.request("GET", "/v1/whoami").json()["usage"]["partitions"] == 1


def test_a_quota_pays_only_for_the_partitions_that_its_team_adds(secured, queue):
    rights = {"manage": queue.own, "read": [queue.source]}
    user, topic = secured.user(**rights, quotas={"partitions": 5}), f"/v1/topics/{queue.dead}"

    def used():
        return user.request("GET", "/v1/whoami").json()["usage"]["partitions"]

    queue.subscribe()
    queue.fail_one()
    assert secured.user(manage=["*.dead"]).status("PUT", topic, partitions=2) == 200
    secured.call("PUT", topic, partitions=3)
    assert used() == 0
    # Another credential of the team has no quota of its own.
    for one in (user, secured.user(**rights)):
        for query in ("", "?dry_run=true"):
            assert one.status("PUT", topic + query, partitions=6) == 429
    assert user.status("PUT", topic, partitions=5) == 200
    until(lambda: used() == 5)


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "payer"), [("with quota", "creator"), ("worker", "owner"), ("reader", None)]
)
def test_dead_letters_and_redriven_copies_count_against_a_quota(secured, role, payer):
    name, source, size = unique("mail"), unique("cards"), 100_000
    quotas, path = {"stored_bytes": 100 * size, "partitions": 1}, f"/v1/subscriptions/{name}"
    rights = {
        "with quota": {"manage": [f"{unique('team')}.>"], "quotas": quotas},
        "worker": {"subscriptions": [name]},
        "reader": {},
    }
    users = {
        "creator": secured.user(read=[source], **rights[role]),
        "owner": secured.user(manage=[source], quotas=quotas),
    }

    def check_usage(copies):
        """Wait until only the payer has ``copies`` of the message, besides the original."""
        for kind, user in users.items():
            own = int(kind == "owner")
            expected = own + copies * (kind == payer), own

            def usage(user=user):
                found = user.request("GET", "/v1/whoami").json()["usage"]
                return found and (round(found["stored_bytes"] / size), found["partitions"])

            until(lambda usage=usage, expected=expected: usage() in (None, expected))

    secured.call("POST", f"/v1/topics/{source}/messages", text=secrets.token_urlsafe(size)[:size])
    body = {"topics": [source], "from": "earliest"}
    users["creator"].request("PUT", path, **body).raise_for_status()
    (message,) = secured.call("POST", f"{path}:pull", wait_s=30)["messages"]
    secured.call("POST", f"{path}:term", ack_ids=[message["ack_id"]])
    until(lambda: secured.call("GET", f"{path}/dead-letters")["messages"])
    check_usage(1)

    if payer is not None:
        secured.call("PATCH", f"/v1/users/{users[payer].name}", quotas={"stored_bytes": 1})
        probe = "POST", f"/v1/topics/{name}.dead/messages", {"a": 1}
        until(lambda: secured.admin.request(secured.nodes[0], *probe).status_code == 507)
    secured.call("POST", f"{path}:redrive")
    assert secured.call("POST", f"{path}:pull", wait_s=30)["messages"]
    # The redriven dead letter stays in its topic.
    check_usage(2)
