"""The node state exposed to request handlers."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from sprawl.node.data.directory import Directory, open_directory
from sprawl.node.network.ports import bind_ports
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.node.wiring.build import build_components
from sprawl.settings import load, parse_flags
from tests.support.fakes.clock import ManualClock
from tests.support.ports import free_ports

SECOND_NS = 1_000_000_000


@contextmanager
def _opened(folder: Path, clock: ManualClock) -> Iterator[tuple[LiveView, Directory]]:
    bind, http, health = free_ports(3)
    flags = [f"-bindPort={bind}", f"-httpPort={http}", f"-healthPort={health}"]
    settings = load(
        parse_flags([*flags, "-httpAddr=127.0.0.1", "-storageType=memory"]), {}
    ).settings
    ports = bind_ports(settings)
    directory = open_directory(str(folder), bind, "ab12cd34-5", "0.1.0", lambda: "x")
    try:
        yield LiveView(settings, directory, ports, clock, "0.1.0"), directory
    finally:
        ports.close()
        directory.release()


async def test_wall_clock_step_does_not_move_node_time(
    tmp_path: Path,
) -> None:
    clock = ManualClock(5 * SECOND_NS)
    with _opened(tmp_path, clock) as (view, directory):
        assert view.now_ns() == 5 * SECOND_NS
        build_components(view.settings, view, Tasks(lambda _failure: None), directory)
        first = view.now_ns()
        clock.step(-3_600 * SECOND_NS)
        await asyncio.sleep(0)
        assert 5 * SECOND_NS < first <= view.now_ns() < first + 60 * SECOND_NS


def test_leadership_is_logged_once_per_term(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "sprawl.node")
    with _opened(tmp_path, ManualClock(0)) as (view, _):
        view.log_leadership()
        # When a peer joins, the Raft group starts in the same term.
        alone = view.cluster
        for leader_id, term in ((view.node_id, 1), (None, 1), (view.node_id, 1), (view.node_id, 3)):
            view.set_cluster(replace(alone, leader_id=leader_id, term=term))
    logged = [line for line in caplog.messages if "Became leader" in line]
    assert logged == [f"[Node ab12cd34] Became leader for term {term}" for term in (1, 3)]
