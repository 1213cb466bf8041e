"""Single-node fault test harness: a node, its clients and a history.

``check_history`` restarts the node, reads all stored data and checks the history, which is kept next to
the node's log in the test's folder.
"""

import datetime
import json
import os
import platform
import random
import struct
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import httpx

from sprawl._native import topic_id_parse
from tests.faults.checker import Report, check
from tests.faults.history import History, now, read_records
from tests.faults.workload import Plan, Workload
from tests.support.nodes.process import NodeProcess
from tests.support.storage.files import held_offsets

FORM: Final = os.environ.get("SPRAWL_FAULTS", "test")
LEVEL: Final = os.environ.get("SPRAWL_FAULTS_LEVEL", "disk")
PROGRAM: Final = os.environ.get("SPRAWL_FAULTS_PROGRAM", "sprawl")


def per_form(test: int, short: int, long: int) -> int:
    """Select the value for the current mode: test, short or long."""
    return {"test": test, "short": short, "long": long}[FORM]


def note_result(row: str, title: str, seed: int, figures: Mapping[str, object]) -> None:
    """Write a fault row's measurements to the directory in ``SPRAWL_FAULTS_RESULTS``, if set."""
    folder = os.environ.get("SPRAWL_FAULTS_RESULTS")
    if not folder:
        return
    day = datetime.datetime.now(datetime.UTC).date().isoformat()
    rows = f"T='-m \"fault and {row.partition('-')[0]}\"'"
    command = f"SPRAWL_FAULTS={FORM} SPRAWL_FAULTS_SEED={seed} make faults {rows}"
    result = {
        "row": f"fault-{row}",
        "title": title,
        "command": command,
        "date": day,
        "machine": f"{platform.system()} {platform.release()}, {os.cpu_count()} processors",
        "figures": figures,
    }
    file = Path(folder) / f"{day}-fault-{row.lower()}.json"
    file.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")


class Harness:
    """A node with clients; use it as a context manager."""

    def __init__(
        self,
        folder: Path,
        directory: Path,
        seed: int,
        *,
        program: str = PROGRAM,
        planted: str = "",
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.folder: Final = folder
        self.directory: Final = directory
        self.seed: Final = seed
        self.draw: Final = random.Random(seed)
        self.history: Final = History(folder / "history.jsonl")
        self.node: Final = NodeProcess(
            directory, folder / "node.log", settings, program=program, planted=planted
        )
        # The long form reports startup times.
        self.node.may_fork = FORM != "long"
        self._workloads: list[Workload] = []

    def begin(self, **plan: Any) -> Workload:
        """Start the node, create the topics and start the clients."""
        self.node.start()
        workload = self.clients(**plan)
        workload.make_topics()
        workload.start()
        return workload

    def clients(self, **plan: Any) -> Workload:
        """Create a workload with unique message ids, without starting it."""
        chosen = Plan(**{"level": LEVEL, **plan})
        workload = Workload(self.node.port, self.history, chosen, len(self._workloads))
        self._workloads.append(workload)
        return workload

    def check_history(self, workload: Workload, *, allows_corruption: bool = False) -> Report:
        """Stop the clients, restart the node, read everything and check the history."""
        workload.stop()
        self._restart(workload)
        workload.final_read()
        report = check(read_records(self.history.path), allows_corruption=allows_corruption)
        print("\n".join(report.lines()))  # noqa: T201
        return report

    def _restart(self, workload: Workload) -> None:
        """Restart the node so that reads come from disk, and record an audit of its files.

        Only messages acknowledged at ``memory`` need a graceful shutdown.
        """
        log, topics = self.directory / "log", dict[str, int]()
        # The model node has a different log format, and uploaded data is not on disk.
        if log.is_dir() and "SPRAWL_STORAGE_CLOUD_ENABLED" not in self.node.settings:
            topics = {topic: self._topic_id(topic) for topic, _ in workload.plan.all_partitions()}
        if any(known.plan.level == "memory" for known in self._workloads):
            assert self.node.stop() == 0
        else:
            self.node.kill()
        if topics:
            try:
                held, ended = held_offsets(log), now()
            except (ValueError, struct.error) as error:
                raise AssertionError(f"the log has a corrupt entry: {error}") from error
            audit = {"op": "audit", "t_inv": ended, "t_ret": ended, "level": "disk"}
            self.history.write_all(
                audit | {"topic": topic, "partition": number, "ranges": held[topics[topic], number]}
                for topic, number in workload.plan.all_partitions()
                if not workload.plan.has_retention(topic)
            )
        self.node.start()

    def _topic_id(self, topic: str) -> int:
        response = httpx.get(f"{self.node.url}/v1/topics/{topic}", timeout=60)
        return topic_id_parse(response.json()["topic_id"]) or 0

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            for workload in self._workloads:
                workload.abandon()
        finally:
            self.node.close()
            self.history.close()
