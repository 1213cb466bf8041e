"""Read a backlog that is three times as large as the server's memory, page cache included.

The topic is filled first and has no retention. The reader then fetches from the start, and begins
again when it reaches the end. Sample ``all`` reads every partition at once, and sample ``one`` reads
them one after the other.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.peers.measure import Invalid, Sample, check, run_load
from bench.peers.process import Server
from bench.sustained import jvm
from bench.sustained.checks import check_count
from bench.sustained.kafka_cluster import start_kafka
from bench.sustained.memory_limit import MemoryGroup, memory_group
from bench.sustained.meter import BOTH_CORES, Load, Run, measure
from bench.sustained.sprawl_cluster import start_sprawl
from bench.sustained.topic import LATEST, PARTITIONS, Topic

# Kafka's default heap takes half of this.
MEMORY_BYTES = 2 << 30
BACKLOG_BYTES = 3 * MEMORY_BYTES
# Long enough to replace the cached end of the backlog.
WARMUP_S = 6.0
# The least that a server must read from disk, as a share of the bytes that it delivers.
DISK_SHARE_MIN = 0.5


def _disk_read_bytes(servers: Sequence[Server]) -> int:
    files = [Path(f"/proc/{server.process.pid}/io").read_text() for server in servers]
    return sum(int(text.partition("\nread_bytes:")[2].split()[0]) for text in files)


def _read(run: Run, servers: Sequence[Server], topic: Topic, load: Load) -> Sample:
    before = _disk_read_bytes(servers)
    sample = measure(run, servers, topic.addresses, load)
    share = (_disk_read_bytes(servers) - before) / (sample["total"] * load.size)
    if share < DISK_SHARE_MIN:
        raise Invalid(f"only {share:.0%} of the delivered bytes were read from disk")
    return sample | {"verified": sample["total"], "disk_read_share": share}


def _fill_and_read(
    run: Run, servers: Sequence[Server], topic: Topic, group: MemoryGroup, fill: Load
) -> dict[str, Sample]:
    count = BACKLOG_BYTES // fill.size
    filled = run_load(fill.command(topic.addresses, "--random", 0, "--messages", count))
    check(filled)
    check_count(sum(topic.offsets(LATEST)), filled["total"])
    os.sync()
    group.limit(MEMORY_BYTES)
    load = replace(topic.fetch_load(fill.size, filled["sent"]), warmup_s=WARMUP_S)
    one_partition = replace(load, arguments=f"{load.arguments} --at-once 1", warmup_s=WARMUP_S / 3)
    return {
        name: jvm.first_warm_sample(partial(_read, run, servers, topic, one), run.warmup_s_max / 2)
        for name, one in (("all", load), ("one", one_partition))
    }


def sprawl(run: Run, *, fill: Load) -> dict[str, Sample]:
    """Read the backlog from Sprawl."""
    with (
        memory_group() as group,
        start_sprawl(run.directory, 1, BOTH_CORES, wrapper=group.wrapper) as cluster,
    ):
        topic = cluster.create_topic(partitions=PARTITIONS)
        return _fill_and_read(run, cluster.servers, topic, group, fill)


def kafka(run: Run, *, fill: Load) -> dict[str, Sample]:
    """Read the backlog from Kafka."""
    with memory_group() as group, start_kafka(run.directory, 1, group.wrapper) as cluster:
        return _fill_and_read(run, cluster.servers, cluster.create_topic(PARTITIONS), group, fill)
