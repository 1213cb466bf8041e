"""Fan-out samples: single HTTP publishes to one topic, each delivered to every reader.

The load generator checks the content, order and count of the messages at each reader. A sample
counts deliveries, and its latency is the time from a publish to a delivery.
"""

from bench.peers.measure import Sample, running
from bench.sustained.meter import ONE_CORE, Load, Run, measure
from bench.sustained.peers import nchan_retaining
from bench.sustained.sprawl_cluster import start_sprawl

READERS = 1000
PUBLISHERS = 4
# nchan stalls on a channel with 32,768 stored messages.
NCHAN_RETAINED = 1000


def _load(kind: str) -> Load:
    """Return a load in which each publisher waits until all readers have its last message."""
    publishers = f"--connections {PUBLISHERS} --in-flight {PUBLISHERS}"
    return Load(f"pubsub --kind {kind} --readers {READERS} {publishers}", 128)


def sprawl(run: Run, *, protocol: str) -> Sample:
    """Deliver from a topic with default settings. ``protocol`` is ``sse`` or ``ws``."""
    with start_sprawl(run.directory, 1, ONE_CORE) as cluster:
        address = f"127.0.0.1:{cluster.nodes[0].port}"
        return measure(run, cluster.servers, [address], _load(f"sprawl-{protocol}"))


def nchan(run: Run, *, protocol: str) -> Sample:
    """Deliver from one channel. ``protocol`` is ``sse`` or ``ws``."""
    with running(nchan_retaining(NCHAN_RETAINED)) as (server, address):
        return measure(run, [server], [address], _load(f"nchan-{protocol}"))
