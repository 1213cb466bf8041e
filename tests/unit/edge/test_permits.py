"""A cached access check never outlasts a change of the caller's rights or of the subscription."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from sprawl._hot.consumers import HttpConsumers
from sprawl.edge.access import permits
from sprawl.security.policy import AccessPolicy
from sprawl.security.principal import Principal
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.fakes.plain_node import PlainConnection

WORKER = Principal("worker", read=("jobs", "jobs.*"), subscriptions=("work",))


class Client:
    """One authenticated connection. ``checks_count`` counts its checks in Python."""

    def __init__(self, principal=WORKER):
        self.desk, self.checks_count = DeliveryHarness(), 0
        self.desk.put("work")
        self.connection = PlainConnection()
        self.guard = self.connection.guard = SimpleNamespace(principal=principal, permits={})
        self.server = HttpConsumers(
            self.desk.all.queues,
            self.desk.all.table.by_name,
            may_consume=self._may_consume,
            may_reply=pytest.fail,
            note_volatile_leases=self.desk.all.note_volatile_leases,
            forward=pytest.fail,
            reject=pytest.fail,
        )

    def _may_consume(self, guard, live):
        self.checks_count += 1
        return permits.may_consume(guard, live)

    def pull(self):
        return self.server.handle(self.connection, self.desk.consumer_request("work:pull", b""))


async def test_rights_are_checked_once_until_the_principal_changes():
    client = Client()
    assert client.pull() and client.pull() and client.checks_count == 1
    client.guard.principal = replace(WORKER, read=("other",))
    assert not client.pull()


async def test_an_edit_of_the_topics_applies_to_the_next_pull():
    client = Client()
    assert client.pull()
    client.desk.put("work", replaces=True, topics=("jobs", "secret"))
    assert not client.pull()


async def test_a_new_source_of_a_dead_letter_topic_applies_to_the_next_pull():
    policy, sources = AccessPolicy(), []
    policy.subscriptions = SimpleNamespace(
        find=lambda _: None, dead_letter_sources=lambda _: sources
    )
    client = Client(replace(WORKER, policy=policy))
    client.desk.put("work", replaces=True, topics=("jobs.dead",))
    assert client.pull()
    sources.append("secret")
    assert not client.pull()


async def test_a_right_to_reply_ends_with_the_subscription_that_grants_it():
    client = Client(replace(WORKER, subscriptions=("*", "granted")))
    delivery = client.desk.all
    client.desk.put("granted")
    assert permits.may_reply(delivery, client.guard, delivery.table.get("work"))
    assert not client.guard.permits
    delivery.delete("granted")
    assert not permits.may_reply(delivery, client.guard, delivery.table.get("work"))
