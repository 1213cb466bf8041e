"""Start the cluster, run the workload and record the result."""

import asyncio
import itertools
import multiprocessing
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from aiokafka import AIOKafkaProducer

from bench.cloud import minio
from bench.history.generator import LIGHT_BATCH_RECORDS, History, write_bucket
from bench.history.measure import restore
from bench.soak import jobs, sequence, verdict
from bench.soak.sampler import sample_node
from bench.soak.workload import PARTITIONS, Workload
from bench.sustained.meter import BOTH_CORES
from bench.sustained.sprawl_cluster import Node, SprawlCluster, start_sprawl
from sprawl.client import Client

NODES = 3
RETENTION_S = 900
SAMPLE_INTERVAL_S = 60.0
SAMPLES_MIN = 12
DRAIN_S = 60.0
# Messages per second in the numbered stream: 100.8 million an hour.
SEQUENCE_RATE = 28_000
SAMPLES_PER_KILL = 4
DOWNTIME_S = 10.0
REPLAYED_TOPICS = 3
LOG_TAIL_LENGTH = 1_000_000


class Soak:
    """One run. ``save`` receives the result so far after every sample."""

    def __init__(
        self,
        seconds: float,
        save: Callable[[dict[str, Any]], object],
        history_days: int = 0,
        load: float = 1,
    ) -> None:
        self._load = load
        self._history_days = history_days
        self._seconds = seconds
        self._save = save
        # A short run scales all ages down, so that data still passes through every tier.
        self._retention_s = int(min(RETENTION_S, seconds * 0.75))
        self._settings = {
            "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": str(self._retention_s // 15),
            "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": str(self._retention_s // 5),
        }
        self.result: dict[str, Any] = {
            "row": "soak",
            "systems": {"sprawl": {"settings": self._settings}},
            "reproduce": f"python -m bench.soak --minutes {seconds / 60:g} --history-days {history_days}"
            f" --load {load:g}",
            "retention_s": self._retention_s,
            "has_steady_state": seconds >= 3 * self._retention_s,
            "failures": ["the run did not complete"],
            "samples": [],
            "kills": 0,
        }

    def run(self) -> None:
        """Run the load and the final checks, and fill in ``result``."""
        with (
            tempfile.TemporaryDirectory(prefix="sprawl-soak-") as directory,
            self._open_bucket(directory) as bucket,
            start_sprawl(
                Path(directory),
                NODES,
                BOTH_CORES,
                bucket | self._settings,
                restore=partial(restore, bucket) if self._history_days else None,
            ) as cluster,
        ):
            try:
                asyncio.run(self._run_load(cluster))
            finally:
                if self.result["failures"]:
                    self.result["logs"] = [
                        server.tail(LOG_TAIL_LENGTH) for server in cluster.servers
                    ]
                self._save(self.result)

    def _open_bucket(self, directory: str) -> AbstractContextManager[dict[str, str]]:
        if not self._history_days:
            return minio(directory)
        history = History(days=self._history_days)
        return nullcontext(write_bucket(Path(directory, "bucket"), history).settings)

    async def _run_load(self, cluster: SprawlCluster) -> None:
        first = cluster.nodes[0]
        servers = ",".join(f"127.0.0.1:{node.kafka_port}" for node in cluster.nodes)
        urls = [f"http://127.0.0.1:{node.port}" for node in cluster.nodes]
        async with (
            Client(urls) as client,
            client.producer() as job_producer,
            AIOKafkaProducer(
                bootstrap_servers=servers, enable_idempotence=True, max_batch_size=1 << 18
            ) as producer,
            asyncio.TaskGroup() as tasks,
        ):
            workload = Workload(client, job_producer, producer, self._retention_s)
            config = {"partitions": PARTITIONS, "retention": {"age_s": self._retention_s}}
            for topic in {*jobs.TOPICS, *(ledger.topic for ledger in workload.ledgers)}:
                first.request("PUT", f"/v1/topics/{topic}", config)
            first.request(
                "PUT", f"/v1/topics/{sequence.TOPIC}", config | {"partitions": sequence.PARTITIONS}
            )
            numbered = tasks.create_task(self._run_sequence(servers))
            javascript = tasks.create_task(
                jobs.run_javascript(urls, self._seconds, DRAIN_S, self._load)
            )
            consumers = [tasks.create_task(consumer) for consumer in workload.consumers()]
            publishers = tasks.create_task(workload.publish(self._seconds, self._load))
            await self._sample(cluster, workload)
            await publishers
            deadline_s = time.monotonic() + DRAIN_S
            while workload.count_undelivered() and time.monotonic() < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            for consumer in consumers:
                consumer.cancel()
            self.result |= {
                "acknowledged": {one.topic: one.acknowledged_count for one in workload.ledgers},
                "undelivered": workload.count_undelivered(),
                "backlogs": workload.backlogs(),
                "unreadable": await workload.count_unreadable()
                + await self._count_lost_history(client),
                "deleted": min(
                    n["retired_messages_total"] for n in self.result["samples"][-1]["nodes"]
                ),
                "sequence": await numbered,
                "jobs": workload.jobs.outcomes,
                "javascript": await javascript,
                "growth": verdict.growth(self.result["samples"]),
            }
        self.result["failures"] = verdict.failures(self.result)

    async def _count_lost_history(self, client: Client) -> int:
        """Replay a few of the generated topics, and count their missing messages."""
        history, lost = History(days=self._history_days), 0
        for number in range(REPLAYED_TOPICS if history.days else 0):
            missing = set(range(history.days * history.batches_per_day * LIGHT_BATCH_RECORDS))
            async for page in client.read(f"t{number}", follow=False, on_gap="skip").pages():
                missing.difference_update(message.offset for message in page)
            lost += len(missing)
        return lost

    async def _run_sequence(self, servers: str) -> dict[str, Any]:
        rate = round(SEQUENCE_RATE * self._load)
        plan = sequence.Plan(servers, self._seconds, rate, delay_s=self._retention_s / 2)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return await asyncio.wrap_future(pool.submit(sequence.run, plan))

    async def _kill_and_restart(self, node: Node) -> None:
        await asyncio.to_thread(node.kill)
        self.result["kills"] += 1
        await asyncio.sleep(DOWNTIME_S)
        await asyncio.to_thread(node.start_again)

    async def _sample(self, cluster: SprawlCluster, workload: Workload) -> None:
        count = max(SAMPLES_MIN, round(self._seconds / SAMPLE_INTERVAL_S))
        interval_s, start_s = self._seconds / count, time.monotonic()
        self.result |= {"reads": workload.reads_by_tier, "errors": workload.errors}
        # The last node is never killed, so that a slow leak has the whole run to show.
        victims = itertools.cycle(cluster.nodes[:-1])
        for index in range(1, count + 1):
            await asyncio.sleep(start_s + index * interval_s - time.monotonic())
            # If no publish completed, each took at least the whole interval.
            latencies_s = sorted(workload.latencies_s) or [interval_s]
            workload.latencies_s.clear()
            sample = {
                "minute": index * interval_s / 60,
                "p50_ms": latencies_s[len(latencies_s) // 2] * 1e3,
                "p99_ms": latencies_s[len(latencies_s) * 99 // 100] * 1e3,
                "backlogs": workload.backlogs(),
                "client_cpu_s": time.process_time(),
                "nodes": [await asyncio.to_thread(sample_node, node) for node in cluster.nodes],
            }
            self.result["samples"].append(sample)
            self._save(self.result)
            if index % SAMPLES_PER_KILL == 0 and index < count:
                await self._kill_and_restart(next(victims))
