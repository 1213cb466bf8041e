"""A node that cannot shard its subscriptions until the file named by ``ALLOW_SHARDING`` exists."""

import os
from pathlib import Path

from sprawl.cli.node import main
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.errors import Unavailable
from tests.support.nodes.variants import timers

shard = SubscriptionLoader.shard


def shard_if_allowed(self, live):
    if not Path(os.environ["ALLOW_SHARDING"]).exists():
        raise Unavailable("the log rejected the record")
    shard(self, live)


if __name__ == "__main__":
    timers.tolerate_stalls()
    SubscriptionLoader.shard = shard_if_allowed
    raise SystemExit(main())
