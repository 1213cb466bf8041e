"""Run Kafka's own performance tools against one broker, with 1 KiB of random printable text.

The broker warms up on a separate topic. One producer then writes a fixed number of records, and one
consumer reads them once. Each tool reports its own rate, which includes the warm-up of its JVM.
Nothing is pinned to a CPU.

Kafka repeats the whole measurement on a new topic until its JIT compiler is nearly idle. A longer
warm-up of another kind would not do, because a new topic and new clients cause further compilation.
"""

import os
import random
import re
import string
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from bench.peers.measure import LOAD_S_MAX, Invalid, Sample
from bench.peers.process import Server
from bench.sustained import jvm
from bench.sustained.idle_disk import wait_for_idle_disk
from bench.sustained.kafka_cluster import KafkaCluster, start_kafka
from bench.sustained.meter import BOTH_CORES, FULL_RUN_S, Run, anonymous_bytes, cpu_seconds, usage
from bench.sustained.sprawl_cluster import LARGE_QUOTA, start_sprawl
from bench.sustained.topic import LATEST, NAME, PARTITIONS, Topic
from tests.support.kafka.apache import TOOLS, java_command

RECORD_BYTES = 1024
# The record counts of a full run. A shorter run scales them down.
RECORDS_COUNT = 1_500_000
WARMUP_RECORDS_COUNT = 500_000
# With fewer distinct payloads, batches and segments would compress far too well.
PAYLOADS_COUNT = 32_768
PRINTABLE = (string.ascii_letters + string.digits + string.punctuation).encode()
# The heap size of the tools' start scripts.
TOOL_JVM = ("-Xmx512m",)
CONSUMER_REPORT_COLUMNS = 10
TRANSACTIONS = ("--transactional-id", "bench", "--transaction-duration-ms", 100)
LARGE_BATCHES = ("--command-property", "batch.size=262144")


def _run_tool(name: str, topic: Topic, *arguments: object) -> str:
    common = ("--bootstrap-server", topic.addresses[0], "--topic", topic.name)
    command = java_command(TOOLS[name], *common, *arguments, jvm=TOOL_JVM)
    try:
        return subprocess.check_output(
            command, stderr=subprocess.STDOUT, text=True, timeout=LOAD_S_MAX
        )
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise Invalid(f"{name} failed or timed out: {str(error.output)[-600:]}") from error


def _payload_file(run: Run) -> Path:
    """Return a file of payloads. Generating one per record would make the tool the bottleneck."""
    path = run.directory / "payloads"
    if not path.exists():
        table = (PRINTABLE * 3)[:256]
        lines = (random.randbytes(RECORD_BYTES).translate(table) for _ in range(PAYLOADS_COUNT))
        path.write_bytes(b"\n".join(lines))
    return path


def produce(
    run: Run, servers: Sequence[Server], topic: Topic, count: int, options: Sequence[object] = ()
) -> Sample:
    """Run the producer tool. ``count`` is the number of records in a full run."""
    count = round(count * run.seconds / FULL_RUN_S)
    load = ("--num-records", count, "--throughput", -1, "--payload-file", _payload_file(run))
    os.sync()
    start, cpu_s = sum(topic.offsets(LATEST)), cpu_seconds(servers)
    compilers = jvm.CompilerMeter(jvm.pids_of(servers))
    output = _run_tool("producer-perf-test", topic, *load, *options)
    cpu_s, compilation = cpu_seconds(servers) - cpu_s, compilers.sample()
    summary = re.search(rf"^{count} records sent, ([\d.]+) records/sec.*99th", output, re.MULTILINE)
    if not summary or "Exception" in output or sum(topic.offsets(LATEST)) - start < count:
        raise Invalid(f"the producer did not write {count} records: {output[-600:]}")
    sample = usage(count, RECORD_BYTES, count / float(summary[1]), cpu_s, anonymous_bytes(servers))
    return sample | compilation


def _consume(servers: Sequence[Server], topic: Topic) -> Sample:
    count = sum(topic.offsets(LATEST))
    os.sync()
    cpu_s = cpu_seconds(servers)
    compilers = jvm.CompilerMeter(jvm.pids_of(servers))
    output = _run_tool("consumer-perf-test", topic, "--num-records", count, "--timeout", 60_000)
    cpu_s, compilation = cpu_seconds(servers) - cpu_s, compilers.sample()
    lines = (line.split(", ") for line in output.splitlines())
    rows = [cells for cells in lines if len(cells) == CONSUMER_REPORT_COLUMNS]
    report = dict(zip(*rows, strict=True)) if len(rows) == 2 else {}
    if int(report.get("data.consumed.in.nMsg", 0)) < count:
        raise Invalid(f"the consumer did not read {count} records: {output[-600:]}")
    # This excludes the time that the consumer took to join its group.
    seconds = float(report["fetch.time.ms"]) / 1e3
    sample = usage(count, RECORD_BYTES, seconds, cpu_s, anonymous_bytes(servers))
    return sample | compilation


def warm_up(
    run: Run, servers: Sequence[Server], topic: Topic, options: Sequence[object] = ()
) -> None:
    """Run the producer tool with fewer records than a measurement has."""
    produce(run, servers, topic, WARMUP_RECORDS_COUNT, options)


def _produce_and_consume(
    run: Run, servers: Sequence[Server], topic: Topic, count: int = RECORDS_COUNT
) -> dict[str, Sample]:
    return {"producer": produce(run, servers, topic, count), "consumer": _consume(servers, topic)}


def _repeat_on_new_topics(
    run: Run, cluster: KafkaCluster, partitions: int, take: Callable[[Topic], dict[str, Sample]]
) -> dict[str, Sample]:
    """Return the samples of the first measurement in which the JIT compiler is nearly idle."""
    names: list[str] = []

    def take_on_new_topic() -> Sample:
        if names:
            cluster.delete_topic(names[-1])
            wait_for_idle_disk(run.directory)
        names.append(f"{NAME}.{len(names)}")
        samples = take(cluster.create_topic(partitions, name=names[-1]))
        share = max(sample["compiler_share"] for sample in samples.values())
        return {"samples": samples, "compiler_share": share}

    return dict(jvm.first_warm_sample(take_on_new_topic, run.warmup_s_max)["samples"])


def sprawl(run: Run, *, partitions: int) -> dict[str, Sample]:
    """Return the samples ``producer`` and ``consumer`` for Sprawl."""
    with start_sprawl(run.directory, 1, BOTH_CORES, LARGE_QUOTA) as cluster:
        # A separate topic, so that the warm-up reads none of the measured records into a cache.
        topic = cluster.create_topic(partitions=partitions, name="warmup")
        _produce_and_consume(run, cluster.servers, topic, WARMUP_RECORDS_COUNT)
        topic = cluster.create_topic(partitions=partitions)
        return _produce_and_consume(run, cluster.servers, topic)


def kafka(run: Run, *, partitions: int) -> dict[str, Sample]:
    """Return the samples ``producer`` and ``consumer`` for Kafka."""
    with start_kafka(run.directory, 1) as cluster:
        take = partial(_produce_and_consume, run, cluster.servers)
        return _repeat_on_new_topics(run, cluster, partitions, take)


def sprawl_transactions(run: Run) -> Sample:
    """Run the producer tool with transactions against Sprawl."""
    with start_sprawl(run.directory, 1, BOTH_CORES, LARGE_QUOTA) as cluster:
        topic = cluster.create_topic(partitions=PARTITIONS)
        warm_up(run, cluster.servers, topic, TRANSACTIONS)
        return produce(run, cluster.servers, topic, RECORDS_COUNT, TRANSACTIONS)


def kafka_transactions(run: Run) -> Sample:
    """Run the producer tool with transactions against Kafka."""
    with start_kafka(run.directory, 1) as cluster:

        def take(topic: Topic) -> dict[str, Sample]:
            return {"producer": produce(run, cluster.servers, topic, RECORDS_COUNT, TRANSACTIONS)}

        return _repeat_on_new_topics(run, cluster, PARTITIONS, take)["producer"]
