"""Rows K3, P5 and P6: syscall-level crashes, errors and ordering, using strace."""

import signal
import subprocess
from collections.abc import Callable
from typing import Any, Final

import httpx
import pytest

from tests.faults.churn import LARGE_BYTES, MESSAGES_PER_FILE, Churn
from tests.faults.faults import SyscallError, SyscallKill, SyscallTrace
from tests.faults.harness import LEVEL, Harness, note_result, per_form
from tests.faults.history import now, read_events
from tests.faults.order import Order, check_order, dsync_files
from tests.faults.stored_log import traced_paths
from tests.faults.write_ahead import begin_writing_ahead

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("strace")]
_EXIT_S = 60
_WRITES = "pwrite64,pwritev,pwritev2,writev"
_LARGE: Final[dict[str, Any]] = {
    "body_bytes": LARGE_BYTES,
    "producers": 2,
    "readers": 1,
    "pace_s": 0.05,
}


@pytest.mark.K3
@pytest.mark.parametrize("calls", ["fdatasync", _WRITES, "sendto,sendmsg,write,writev"])
def test_a_crash_at_the_nth_syscall_loses_nothing_acknowledged(
    harness: Harness, calls: str
) -> None:
    workload = harness.begin()
    for nth in range(1, per_form(2, 8, 100) + 1):
        paths = traced_paths(harness.directory) if calls == _WRITES else ()
        fault = SyscallKill(harness.history, harness.folder / "trace", calls, nth, paths)
        with fault.active(harness.node):
            workload.wait_until(lambda: not harness.node.is_running())
        harness.node.start()
        workload.wait_for(1)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()


@pytest.mark.K3
def test_a_crash_at_any_step_of_a_file_change_loses_nothing(harness: Harness) -> None:
    churn = Churn(harness)
    churn.wait_for_rewrites()
    for nth in range(1, per_form(1, 2, 12) + 1):
        for calls in ("/^rename", "fsync", "write", "pwritev", "fdatasync"):
            paths = traced_paths(harness.directory, only_log_files=True)
            fault = SyscallKill(harness.history, harness.folder / "trace", calls, nth, paths)
            with fault.active(harness.node):
                churn.large.wait_until(lambda: not harness.node.is_running())
            harness.node.start()
            churn.large.wait_for(1)
    churn.verify()


@pytest.mark.P5
@pytest.mark.parametrize("nth", [1, 3])
def test_a_failed_sync_stops_the_node_without_acknowledging(harness: Harness, nth: int) -> None:
    fail_sync(harness, nth)


@pytest.mark.P5
def test_a_failed_sync_of_a_log_file_stops_the_node(harness: Harness) -> None:
    fail_sync(harness, 1, is_large=True)


def fail_sync(harness: Harness, nth: int, *, is_large: bool = False) -> None:
    """Fail only the ``nth`` sync from now with EIO."""
    workload = harness.begin(**_LARGE if is_large else {})
    workload.wait_for(10 if is_large else 100)
    trace = harness.folder / "trace"
    paths = traced_paths(harness.directory, only_log_files=True) if is_large else ()
    fault = SyscallError(harness.history, trace, "fdatasync", "EIO", when=str(nth), paths=paths)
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
@pytest.mark.parametrize("plan", [{}, _LARGE], ids=["journal", "log-file"])
def test_enospc_rejects_publishes_until_space_is_available(
    harness: Harness, plan: dict[str, Any]
) -> None:
    fail_writes(harness, **plan)


def fail_writes(harness: Harness, **plan: Any) -> None:
    """Fail all writes to the log with ENOSPC for a while."""
    # Requests blocked on a full disk get no response, so time out early and retry.
    workload = harness.begin(answer_s=1, **plan)
    workload.wait_for(100)
    pid = harness.node.pid
    trace, files = harness.folder / "trace", traced_paths(harness.directory)
    fault = SyscallError(harness.history, trace, _WRITES, "ENOSPC", paths=files)
    with fault.active(harness.node):
        workload.wait_until(lambda: workload.statuses.get(507, 0) > 10, _EXIT_S)
        read = httpx.get(
            f"{harness.node.url}/v1/topics/faults-0/messages?partition=0&limit=5", timeout=60
        )
        assert read.status_code == 200 and len(read.json()["messages"]) == 5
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


@pytest.mark.P6
def test_acks_and_file_reuse_wait_for_file_and_directory_syncs(harness: Harness) -> None:
    trace_file_changes(harness, per_form(2, 2, 20))


@pytest.mark.P6
def test_acks_wait_for_direct_writes_and_their_sync(harness: Harness) -> None:
    trace_direct_writes(harness)


@pytest.mark.P6
def test_a_commit_that_is_written_ahead_gets_its_header_after_the_previous_sync(
    harness: Harness,
) -> None:
    workload = begin_writing_ahead(harness)

    def run() -> None:
        workload.wait_for(20)
        workload.stop()

    order = _trace(harness, run)
    assert order.checked_count >= 10 and order.written_ahead_count and not order.unseen, order


def trace_direct_writes(harness: Harness) -> None:
    """Trace commits that are large enough to start with an asynchronous write."""
    harness.node.program = "direct-writes"
    workload = harness.begin(**_LARGE | {"body_bytes": 700_000, "readers": 0})
    workload.wait_for(2)

    def run() -> None:
        workload.wait_for(16)
        workload.stop()

    order = _trace(harness, run)
    assert order.checked_count >= 10 and order.async_count >= 5 and not order.unseen, order


def trace_file_changes(harness: Harness, rewrites_count: int) -> None:
    """Trace large and small commits, from the first log file until windows are rewritten."""
    churn = Churn(harness)

    def run() -> None:
        churn.wait_for_rewrites(rewrites_count)
        # The next file change recycles a file that a rewrite has released.
        churn.large.wait_for(2 * MESSAGES_PER_FILE)
        churn.stop()

    order = _trace(harness, run)
    assert len(order.new_files) > 2 + rewrites_count, order.new_files
    assert order.checked_count > 4 * MESSAGES_PER_FILE and not order.unseen, order


def _trace(harness: Harness, run: Callable[[], None]) -> Order:
    """Trace the node during ``run``, which must stop the producers, and check the order."""
    dsync = dsync_files(harness.node.pid)
    trace = SyscallTrace(harness.history, harness.folder / "trace")
    with trace.active(harness.node):
        # An ack for data written before tracing began may follow a commit that rewrites its page.
        traced_ns = now()
        run()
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
    assert not order.exposed, f"{len(order.exposed)} had no durable copy: {order.exposed[:10]}"
    assert not order.early_headers, f"headers before the previous sync: {order.early_headers[:10]}"
    return order


def trace_order(harness: Harness, goal: int) -> dict[str, object]:
    """Trace ``goal`` acks and return the stats."""
    workload = harness.begin(producers=32)
    workload.wait_for(100)

    def run() -> None:
        workload.wait_for(goal + goal // 50 + 400, timeout_s=600)
        workload.stop()

    order = _trace(harness, run)
    assert order.checked_count - len(order.unseen) >= goal
    # More than a few unrecognized writes would make the check meaningless.
    assert len(order.unseen) <= order.checked_count // 100 + 200
    assert order.syncs_count > 0
    return {
        "answers": order.checked_count,
        "syncs": order.syncs_count,
        "answers_before_their_sync": len(order.early),
        "answers_whose_write_was_not_recognised": len(order.unseen),
    }
