"""Rows K3, P5 and P6: syscall-level crashes, errors and ordering, using strace."""

import signal
import subprocess
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.faults.faults import SyscallError, SyscallKill, SyscallTrace
from tests.faults.harness import LEVEL, Harness, note_result, per_form
from tests.faults.history import now, read_events
from tests.faults.order import check_order, dsync_files

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("strace")]
_EXIT_S = 60
_WRITES = "pwrite64,pwritev,pwritev2,writev"


def files_of(harness: Harness) -> list[Path]:
    """Return the node's data files."""
    return sorted(path for path in harness.directory.rglob("*") if path.is_file())


@pytest.mark.K3
@pytest.mark.parametrize("calls", ["fdatasync", _WRITES, "sendto,sendmsg,write,writev"])
def test_a_crash_at_the_nth_syscall_loses_nothing_acknowledged(
    harness: Harness, calls: str
) -> None:
    workload = harness.begin()
    for nth in range(1, per_form(2, 8, 100) + 1):
        paths = files_of(harness) if calls == _WRITES else ()
        fault = SyscallKill(harness.history, harness.folder / "trace", calls, nth, paths)
        with fault.active(harness.node):
            workload.wait_until(lambda: not harness.node.is_running())
        harness.node.start()
        workload.wait_for(1)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()


@pytest.mark.P5
@pytest.mark.parametrize("nth", [1, 3])
def test_a_failed_sync_stops_the_node_without_acknowledging(harness: Harness, nth: int) -> None:
    fail_sync(harness, nth)


def fail_sync(harness: Harness, nth: int) -> None:
    """Fail only the ``nth`` sync from now with EIO."""
    workload = harness.begin()
    workload.wait_for(100)
    trace = harness.folder / "trace"
    fault = SyscallError(harness.history, trace, "fdatasync", "EIO", when=str(nth))
    with fault.active(harness.node):
        try:
            status = harness.node.wait(_EXIT_S)
        except subprocess.TimeoutExpired:
            pytest.fail(f"the node lives on after EIO: {trace.read_text()[-500:]}")
    assert status not in (0, -signal.SIGKILL), "it must end by itself, and not as if all were well"
    text = harness.node.log.read_text()
    assert "Input/output error" in text and "Traceback" not in text, text[-2_000:]
    harness.node.start()
    workload.wait_for(50)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()


@pytest.mark.P5
def test_enospc_rejects_publishes_until_space_is_available(harness: Harness) -> None:
    # Requests blocked on a full disk get no response, so time out early and retry.
    workload = harness.begin(answer_s=1)
    workload.wait_for(100)
    pid = harness.node.pid
    trace, files = harness.folder / "trace", files_of(harness)
    fault = SyscallError(harness.history, trace, _WRITES, "ENOSPC", paths=files)
    with fault.active(harness.node):
        workload.wait_until(lambda: workload.statuses.get(507, 0) > 10)
        read = httpx.get(
            f"{harness.node.url}/v1/topics/faults-0/messages?partition=0&limit=10", timeout=60
        )
        assert read.status_code == 200 and len(read.json()["messages"]) == 10
    workload.wait_for(100)
    assert harness.node.pid == pid and harness.node.is_running(), (
        "the node must recover without a restart"
    )
    report = harness.check_history(workload)
    assert report.is_good, report.lines()


@pytest.mark.P6
def test_no_ack_is_sent_before_its_sync_returns(harness: Harness) -> None:
    figures = trace_order(harness, per_form(1_000, 10_000, 100_000))
    note_result("P6", "order of fdatasync and answer, by strace", harness.seed, figures)


def trace_order(harness: Harness, goal: int, **plan: Any) -> dict[str, object]:
    """Trace ``goal`` acks and return the stats."""
    workload = harness.begin(producers=32, **plan)
    workload.wait_for(100)
    dsync = dsync_files(harness.node.pid)
    trace = SyscallTrace(harness.history, harness.folder / "trace")
    with trace.active(harness.node):
        # An ack for data written before tracing began may follow a commit that rewrites its page.
        traced_ns = now()
        workload.wait_for(goal + goal // 50 + 400, timeout_s=600)
        workload.stop()
    messages = {
        e["message"]: e["msg_id"]
        for e in read_events(harness.history.path)
        if e.get("op") == "pub"
        and e["outcome"] == "ok"
        and e["reached"] == LEVEL
        and e["t_inv"] > traced_ns
    }
    with trace.trace.open(errors="replace") as lines:
        order = check_order(lines, messages, dsync)
    trace.trace.unlink()
    print(f"{order.checked_count} answers, {order.syncs_count} syncs, {len(order.unseen)} unseen")  # noqa: T201
    assert not order.early, f"{len(order.early)} left early: {order.early[:10]}"
    assert order.checked_count - len(order.unseen) >= goal
    # Markers that span two values are missed. More than a few would make the check meaningless.
    assert len(order.unseen) <= order.checked_count // 100 + 200
    assert order.syncs_count > 0
    return {
        "answers": order.checked_count,
        "syncs": order.syncs_count,
        "answers_before_their_sync": len(order.early),
        "answers_whose_write_was_not_recognised": len(order.unseen),
    }
