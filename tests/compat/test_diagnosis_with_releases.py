"""Earlier releases decode today's subscription statistics, and work with today's ``sprawlctl``."""

import json
import subprocess
import sys
from contextlib import closing

import msgspec
import pytest

from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.messages import Response
from sprawl.delivery.rpc.stats import SubscriptionStats
from tests.compat.builds import with_release
from tests.support.nodes.cluster import Nodes

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]

_ROUND_TRIP = """
import sys
from msgspec import msgpack
from sprawl.delivery.{} import Response
sys.stdout.buffer.write(msgpack.encode(msgpack.decode(sys.stdin.buffer.read(), type=Response)))
"""


@pytest.mark.parametrize(
    ("release", "module"), [("0.3.0", "rpc.messages"), ("0.2.0", "shard_rpc")], indirect=["release"]
)
def test_statistics_are_readable_in_both_directions(release, module):
    sent = SubscriptionStats(partitions_count=1, backlog=3, health=DeliveryHealth())
    returned = subprocess.check_output(
        [sys.executable, "-c", _ROUND_TRIP.format(module)],
        input=msgspec.msgpack.encode(Response(stats=sent)),
        cwd=release,
    )
    stats = msgspec.msgpack.decode(returned, type=Response).stats
    assert (stats.backlog, stats.health) == (3, None)


@with_release("0.3.0", "0.2.0")
def test_sprawlctl_works_without_a_diagnosis(release, tmp_path, sprawlctl):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("old")
        node.root = release
        node.start()

        def ctl(command, *, succeeds=True):
            result = sprawlctl(*command.split(), "-n", node.url)
            assert (result.status == 0) == succeeds, result
            return result.out if succeeds else result.err

        ctl("subscription create work jobs")
        ctl("pub jobs hello --id first")
        assert ctl("subscription ls").splitlines()[1].split()[:4] == ["work", "jobs", "active", "1"]
        assert ctl("subscription ls").split()[-1] == "1"  # The backlog stands in for DUE.
        shown = list(map(str.split, ctl("subscription show work").splitlines()))
        assert ["backlog", "1"] in shown
        assert ["due", "1"] in shown
        checks = {row["check"]: row["status"] for row in json.loads(ctl("doctor -o json"))}
        assert checks["subscriptions"] == "unknown"
        for command in (
            "subscription messages work",
            "subscription workers work",
            "message promote first",
        ):
            assert "needs nodes of version 0.4.0" in ctl(command, succeeds=False)
