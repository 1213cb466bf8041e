"""Measure a production setup: three nodes, TLS, tokens, lz4 and three consumer groups.

``ProductionLoad.java`` runs Kafka's Java clients. Half of a sample measures the peak rate at which
all groups receive the records. The other half measures the end-to-end latency at half of Kafka's
peak rate, so Kafka always runs first. The brokers and the clients share both cores.
Each half is repeated until Kafka's JIT compilers are nearly idle.

With a network delay, every connection has it: between brokers, and between clients and brokers.
"""

import json
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from bench.network.link import Link, delayed_network
from bench.peers.measure import Invalid, Sample
from bench.peers.process import Server
from bench.sustained import jvm
from bench.sustained.checks import check_count
from bench.sustained.credentials import Credentials
from bench.sustained.kafka_cluster import start_kafka, write_properties
from bench.sustained.meter import BOTH_CORES, MIB, Run, anonymous_bytes, cpu_seconds, usage
from bench.sustained.sprawl_cluster import start_sprawl
from bench.sustained.topic import LATEST, NAME, PARTITIONS, Topic
from tests.support.kafka.apache import java_command

NODES_COUNT = 3
GROUPS_COUNT = 3
RECORD_BYTES = 1024
# Retention per partition.
RETENTION_BYTES = 64 * MIB
# All other client settings are the defaults, which include acks=all and idempotence.
CLIENT_PROPERTIES = {"compression.type": "lz4", "auto.offset.reset": "earliest"}
CLIENT_JVM = (
    *("-Xms512m", "-Xmx512m", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"),
    jvm.FIXED_COMPILER_THREADS,
)
CLIENT_SOURCE = Path(__file__).with_name("ProductionLoad.java")
PEAK_RATE = 0
ZONE_ROUND_TRIP_MS = 2


class _Clients:
    """A running ``ProductionLoad``."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process = process
        self.pid = process.pid
        self.sent = 0
        self._log = log

    def run(self, rate: float, seconds: float) -> Sample:
        """Produce at ``rate``, and return the report once all groups have verified the records."""
        commands, reports = self._process.stdin, self._process.stdout
        assert commands is not None and reports is not None
        with suppress(BrokenPipeError):
            commands.write(f"{rate} {seconds}\n".encode())
        if not (line := reports.readline()):
            raise Invalid(f"the clients failed: {self._log.read_text()[-600:]}")
        report: Sample = json.loads(line)
        self.sent += report["count"]
        return report


@contextmanager
def _start_clients(run: Run, topic: Topic) -> Iterator[_Clients]:
    assert topic.credentials is not None
    config, log = run.directory / "client.properties", run.directory / "clients.log"
    properties = {"bootstrap.servers": topic.addresses[0], **CLIENT_PROPERTIES}
    write_properties(config, topic.credentials.client_properties() | properties)
    arguments = (config, topic.name, GROUPS_COUNT, RECORD_BYTES)
    command = java_command(str(CLIENT_SOURCE), *arguments, jvm=CLIENT_JVM)
    pipe = subprocess.PIPE
    with (
        log.open("w") as errors,
        subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=errors) as process,
    ):
        try:
            yield _Clients(process, log)
        finally:
            process.kill()


def _measure_peak(
    clients: _Clients, servers: Sequence[Server], seconds: float, link: Link | None
) -> Sample:
    cpu_s, compilers = cpu_seconds(servers), jvm.CompilerMeter(jvm.pids_of(servers))
    relay_s = link.cpu_seconds() if link else 0
    peak = clients.run(PEAK_RATE, seconds)
    cpu_s = cpu_seconds(servers) - cpu_s
    sample = usage(peak["count"], RECORD_BYTES, peak["seconds"], cpu_s, anonymous_bytes(servers))
    if link:
        sample["relay_cpu_share"] = (link.cpu_seconds() - relay_s) / peak["seconds"]
    return sample | compilers.sample()


def _measure_latency(
    clients: _Clients, servers: Sequence[Server], seconds: float, rate: float
) -> Sample:
    compilers = jvm.CompilerMeter(jvm.pids_of(servers))
    return clients.run(rate, seconds) | compilers.sample()


def _measure(
    run: Run, servers: Sequence[Server], topic: Topic, kafka_peak: float | None, link: Link | None
) -> Sample:
    os.sync()
    with _start_clients(run, topic) as clients:
        end_s, seconds = time.monotonic() + run.warmup_s_max, run.seconds / 2
        # Each of the three phases leaves time for the later ones. The ratios need both halves warm.
        third_s = run.warmup_s_max / 3
        # Otherwise the clients would be warm against Kafka, and still compiling against Sprawl.
        step = partial(clients.run, PEAK_RATE, seconds)
        jvm.repeat_until_warm([clients.pid], step, third_s)
        take = partial(_measure_peak, clients, servers, seconds, link)
        peak = jvm.first_warm_sample(take, end_s - third_s - time.monotonic())
        rate = (kafka_peak or peak["value"]) / 2
        # A lower rate takes other code paths, which the JVMs compile first.
        clients.run(rate, jvm.STEP_S)
        take = partial(_measure_latency, clients, servers, seconds, rate)
        paced = jvm.first_warm_sample(take, end_s - time.monotonic())
    check_count(sum(topic.offsets(LATEST)), clients.sent)
    return peak | {
        **{name: paced[name] for name in ("p50_us", "p99_us", "p999_us")},
        "latency_rate": rate,
        "compiler_share": max(peak["compiler_share"], paced["compiler_share"]),
        "verified": GROUPS_COUNT * clients.sent,
    }


def _kafka(run: Run, credentials: Credentials, link: Link | None) -> Sample:
    with start_kafka(run.directory, NODES_COUNT, credentials=credentials) as cluster:
        topic = cluster.create_topic(PARTITIONS, RETENTION_BYTES)
        cluster.authorize_application()
        return _measure(run, cluster.servers, topic, None, link)


def _sprawl(run: Run, credentials: Credentials, kafka_peak: float, link: Link | None) -> Sample:
    with start_sprawl(run.directory, NODES_COUNT, BOTH_CORES, credentials=credentials) as cluster:
        topic = cluster.create_topic(
            partitions=PARTITIONS, durability="quorum-disk", retention={"bytes": RETENTION_BYTES}
        )
        return _measure(run, cluster.servers, topic, kafka_peak, link)


def kafka_and_sprawl(run: Run, link: Link | None = None) -> dict[str, Sample]:
    """Return the samples ``kafka`` and ``sprawl``."""
    credentials = Credentials(run.directory / "credentials", NAME)
    kafka = _kafka(run, credentials, link)
    return {"kafka": kafka, "sprawl": _sprawl(run, credentials, kafka["value"], link)}


def across_zones(run: Run) -> dict[str, Sample]:
    """Like ``kafka_and_sprawl``, with the round trip between availability zones."""
    with delayed_network(ZONE_ROUND_TRIP_MS) as link:
        return kafka_and_sprawl(run, link)
