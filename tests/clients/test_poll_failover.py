"""Failures that happen while the long polls of Python and JavaScript workers wait."""

import itertools
import signal
import time

import pytest

from sprawl.client.sync import Client
from sprawl.delivery.state.records import slot_of_subscription
from tests.clients.drivers import JAVASCRIPT, node_driver, python_driver
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.polling import until

__all__ = ["nodes"]  # fixtures

pytestmark = [pytest.mark.long, JAVASCRIPT, pytest.mark.usefixtures("compiled_client")]


def test_workers_leave_a_node_without_a_quorum_before_their_polls_end(nodes):
    isolated, *peers = start_sharded(nodes, 3)
    # This node stands in for the majority, which cannot be cut off on the loopback interface.
    other = nodes.start("other")
    with (
        Client(isolated.url) as admin,
        Client(other.url) as other_admin,
        python_driver() as python,
        node_driver() as javascript,
    ):
        drivers = {"python": python, "javascript": javascript}
        for name, driver in drivers.items():
            for client in (admin, other_admin):
                client.subscriptions().put(name, topics=[name])
            other_admin.publish(name, "job")
            driver.open([isolated.url, other.url], None)
            driver.start_worker(name, {})
        until(lambda: all(admin.subscriptions().get(name).consumers for name in drivers))
        for peer in peers:
            peer.signal(signal.SIGSTOP)
        began_s = time.monotonic()
        until(lambda: all(driver.events() for driver in drivers.values()))
        # Without health checks, the node would hold each poll for 10 s.
        assert time.monotonic() - began_s < 9
        for driver in drivers.values():
            driver.close()


def test_an_ack_that_a_node_forwards_again_is_not_reported_as_expired(nodes):
    entry, _, owner = start_sharded(nodes, 3)
    rows, candidates = slot_rows(entry), map("jobs-{}".format, itertools.count())
    names = (one for one in candidates if rows[slot_of_subscription(one)]["leader"] == owner.name)
    with Client(entry.url) as admin, python_driver() as python, node_driver() as javascript:
        drivers = {next(names): python, next(names): javascript}

        def run_jobs():
            for name in drivers:
                admin.publish(name, "job")
            until(lambda: not any(admin.subscriptions().get(name).backlog for name in drivers))

        for name, driver in drivers.items():
            admin.subscriptions().put(name, topics=[name])
            driver.open([entry.url], None)
            driver.start_worker(name, {})
        until(lambda: all(admin.subscriptions().get(name).consumers for name in drivers))
        run_jobs()
        time.sleep(0.5)  # The acks in the waiting polls are committed.
        owner.kill()
        run_jobs()
        for driver in drivers.values():
            driver.stop_worker()
        warnings = [str(driver.warnings()) for driver in drivers.values()]
        assert not [text for text in warnings if "expired" in text]
        for driver in drivers.values():
            assert len(driver.events()) == 2
            driver.close()
