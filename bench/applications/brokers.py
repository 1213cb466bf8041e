"""Start Sprawl or Kafka for a workload, and measure the brokers' CPU time."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic

from bench.nodes import until
from bench.peers.measure import Sample
from bench.peers.process import Server, on_core
from bench.sustained import jvm
from bench.sustained.kafka_cluster import start_kafka
from bench.sustained.meter import BOTH_CORES, MIB, Run, anonymous_bytes, cpu_seconds
from bench.sustained.sprawl_cluster import start_sprawl

TIMEOUT_S = 180


@dataclass(frozen=True)
class Brokers:
    """Running brokers and their Kafka ports."""

    servers: Sequence[Server]
    ports: Sequence[int]

    def config(self, **settings: object) -> dict[str, Any]:
        """Return a client's configuration. An underscore in a setting's name stands for a dot."""
        named = {name.replace("_", "."): value for name, value in settings.items()}
        return {"bootstrap.servers": f"127.0.0.1:{self.ports[0]}", **named}

    def create_topics(self, count: int, partitions: int) -> list[str]:
        """Create topics with a replica on every broker, and wait until all are in sync."""
        admin, replicas = AdminClient(self.config()), len(self.ports)
        until(lambda: len(admin.list_topics(timeout=TIMEOUT_S).brokers) == replicas)
        names = [f"topic-{number}" for number in range(count)]
        topics = [NewTopic(name, partitions, replicas) for name in names]
        for created in admin.create_topics(topics, request_timeout=TIMEOUT_S).values():
            created.result()

        def is_ready() -> bool:
            listed = admin.list_topics(timeout=TIMEOUT_S).topics
            rows = (
                row for name in listed.keys() & names for row in listed[name].partitions.values()
            )
            ready = sum(row.leader >= 0 and len(row.isrs) == replicas for row in rows)
            return ready == count * partitions

        until(is_ready, TIMEOUT_S)
        return names

    def measure(self, work: Callable[[], int], warmup_s_max: float) -> Sample:
        """Repeat ``work``, which returns its number of operations, and return its first warm sample.

        The remaining JIT compilation is not counted.
        """
        return jvm.first_warm_sample(partial(self._measure_once, work), warmup_s_max)

    def _measure_once(self, work: Callable[[], int]) -> Sample:
        cpu_s, compilers = cpu_seconds(self.servers), jvm.CompilerMeter(jvm.pids_of(self.servers))
        start_s = time.monotonic()
        count = work()
        seconds = time.monotonic() - start_s
        compilation = compilers.sample()
        cpu_s = cpu_seconds(self.servers) - cpu_s - compilation["compiler_cpu_s"]
        return compilation | {
            "value": count / seconds,
            "cpu_us": cpu_s * 1e6 / count,
            "server_cpu_share": cpu_s / seconds,
            "peak_mib": anonymous_bytes(self.servers) / MIB,
        }


Start = Callable[[Run], AbstractContextManager[Brokers]]


@contextmanager
def sprawl(run: Run, *, nodes: int) -> Iterator[Brokers]:
    """Start Sprawl nodes."""
    with on_core(*BOTH_CORES), start_sprawl(run.directory, nodes, BOTH_CORES) as cluster:
        yield Brokers(cluster.servers, [node.kafka_port for node in cluster.nodes])


@contextmanager
def kafka(run: Run, *, nodes: int) -> Iterator[Brokers]:
    """Start Kafka brokers."""
    with on_core(*BOTH_CORES), start_kafka(run.directory, nodes) as cluster:
        yield Brokers(cluster.servers, cluster.ports)
