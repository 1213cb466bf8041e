"""A waiting worker leaves a node that has lost its quorum, although that node holds its poll."""

import signal
import time

import pytest

from sprawl.client.sync import Client
from tests.clients.drivers import JAVASCRIPT, node_driver, python_driver
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

__all__ = ["nodes"]  # fixtures


@pytest.mark.long
@JAVASCRIPT
@pytest.mark.usefixtures("compiled_client")
def test_workers_fail_over_before_their_polls_end(nodes):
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
