"""The checks and summaries of the sustained benchmarks and the soak test."""

import zlib
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import pytest

from bench.peers.measure import Invalid, Sample
from bench.soak import sequence, verdict
from bench.soak.ledger import Ledger
from bench.sustained import checks, payload, plot, report, topic
from bench.sustained.meter import Run
from bench.sustained.probe import Intervals
from bench.sustained.rows import Row, Side
from bench.sustained.runner import Runner


@pytest.mark.parametrize("deleted", [4, 0])
def test_a_failed_read_back_is_repeated_only_if_retention_has_deleted_messages(
    monkeypatch: pytest.MonkeyPatch, deleted: int
) -> None:
    offsets, failures = {topic.EARLIEST: [0], topic.LATEST: [10]}, [deleted]

    def fetch(_command: object) -> Sample:
        if failures:
            offsets[topic.EARLIEST] = [failures.pop()]
            raise Invalid("sprawl-load: Fetch failed with Kafka error 1")
        return {"total": 10 - deleted}

    monkeypatch.setattr(topic, "RETENTION_INTERVAL_S", 0)
    monkeypatch.setattr(topic, "run_load", fetch)
    monkeypatch.setattr(topic.Topic, "offsets", lambda _, timestamp: offsets[timestamp])
    if deleted:
        assert topic.Topic((9092,)).read_back(128, 10) == 6
    else:
        with pytest.raises(Invalid, match="Kafka error 1"):
            topic.Topic((9092,)).read_back(128, 10)


@pytest.mark.parametrize("size", [128, 1024])
def test_payloads_are_incompressible(size: int) -> None:
    data = b"".join(payload.encode(number, size) for number in range(1000))
    assert len(zlib.compress(data, 9)) > 0.99 * len(data)


def test_corrupt_duplicate_and_unsent_payloads_are_invalid() -> None:
    first, second = payload.encode(0, 128), payload.encode(1, 128)
    assert checks.check_payloads([first, second], 128, sent=2) == 2
    for stored in ([], [first, first], [first[:-1] + b"?"], [bytes(128)], [payload.encode(2, 128)]):
        with pytest.raises(Invalid):
            checks.check_payloads(stored, 128, sent=2)


def test_a_full_run_is_invalid_unless_retention_deleted_messages(tmp_path: Path) -> None:
    assert checks.check_retention(Run(3, tmp_path), 0, False)["deleted"] == 0
    with pytest.raises(Invalid, match="retention"):
        checks.check_retention(Run(30, tmp_path), 0, False)


def test_rows_share_samples_and_a_failed_system_gets_no_median(monkeypatch) -> None:
    monkeypatch.setattr("bench.sustained.runner.wait_for_idle_disk", lambda _: None)
    directories = []

    def take(run: Run) -> Sample:
        directories.append(run.directory)
        return {"value": 10.0}

    def fail(_: Run) -> Sample:
        raise Invalid("5 messages are missing")

    runner, sides = Runner(1, 2), {"sprawl": Side(take, "synced"), "peer": Side(fail, "synced")}
    for name in ("first", "second"):
        result = runner.measure(Row(name, "title", sides), list(sides))
        assert result["systems"]["sprawl"]["median"] == {"value": 10.0}
        assert "peer: no result: 5 messages are missing" in report.table(result)
    assert [directory.exists() for directory in directories] == [False, False]


def test_quantiles_pool_the_latencies_of_all_intervals() -> None:
    quiet, stalled = {"buckets": [[1000, 100]]}, {"buckets": [[1000, 90], [9000, 10]]}
    assert Intervals([quiet, quiet, stalled]).quantile_us(0.99) == 9
    assert Intervals([quiet] * 20 + [stalled]).quantile_us(0.99) == 1


def test_plot_puts_higher_rates_to_the_right_and_higher_latencies_above() -> None:
    points = [
        {"offered": 1000, "p50_us": 100, "p99_us": 800},
        {"offered": 8000, "p50_us": 200, "p99_us": 3000},
    ]
    svg = plot.render({"seconds": 30, "systems": {"sprawl": {"points": points}}})
    line = ET.fromstring(svg).find("{*}polyline")
    assert line is not None
    (x0, y0), (x1, y1) = (map(float, pair.split(",")) for pair in line.attrib["points"].split())
    assert plot.LEFT <= x0 < x1 <= plot.RIGHT
    assert plot.TOP <= y1 < y0 <= plot.BOTTOM


def test_ledger_counts_only_acknowledged_messages_as_missing() -> None:
    ledger = Ledger("t", 128)
    ledger.acknowledge(ledger.allocate(3, now_s=10)[0])
    ledger.allocate(5, now_s=20)
    numbers, payloads = ledger.allocate(2, now_s=30)
    ledger.acknowledge(numbers)
    ledger.delivered[ledger.number_of(payloads[0])] = 1
    assert ledger.count_missing(ledger.delivered) == 4
    assert ledger.count_missing(ledger.delivered, since_s=15) == 1


def soak_result(memory_mib: list[float], **changes: object) -> dict[str, Any]:
    node = {
        "memory_mib": 90,
        "descriptors": 40,
        "client_connections": 10,
        "disk_used_bytes": 1,
        "cloud_reads_total": 1,
        "disk_windows_dropped_total": 1,
    }
    samples = [{"p99_ms": 5, "nodes": [node, node | {"memory_mib": mib}]} for mib in memory_mib]
    return {
        "samples": samples,
        "growth": verdict.growth(samples),
        "has_steady_state": True,
        "undelivered": 0,
        "unreadable": 0,
        "deleted": 1,
        "errors": {},
        "sequence": {"sent": 1, "faults": {}},
        "javascript": {"sent": 1, "faults": {}},
        "reads": dict.fromkeys(verdict.TIERS, 1),
        **changes,
    }


def test_soak_allows_client_connections_to_move_but_not_to_accumulate() -> None:
    def failures(*counts):
        result = soak_result([100] * 3)
        last = result["samples"][-1]
        last["nodes"] = [last["nodes"][0] | {"client_connections": count} for count in counts]
        return verdict.failures(result | {"growth": verdict.growth(result["samples"])})

    assert failures(20, 0) == []
    assert "client_connections grew" in failures(20, 20)[0]


def test_soak_ignores_growth_during_warm_up_but_not_after_it() -> None:
    assert verdict.failures(soak_result([10, 50, 100, 100, 101, 102])) == []
    [failure] = verdict.failures(soak_result([100, 100, 100, 110, 120, 130]))
    assert "memory_mib grew" in failure


@pytest.mark.parametrize(
    "change",
    [
        {"undelivered": 1},
        {"unreadable": 1},
        {"deleted": 0},
        {"javascript": {"sent": 9, "faults": {"undelivered": 1}}},
        {"errors": {"produce: Timeout": 1}},
        {"sequence": {"sent": 9, "faults": {"tail: skipped": 1}}},
        {"reads": {"memory": 1, "cloud": 1}},
    ],
)
def test_soak_fails_on_loss_errors_or_an_unused_tier(change: dict[str, object]) -> None:
    assert len(verdict.failures(soak_result([100] * 6, **change))) == 1


@pytest.mark.parametrize(
    ("numbers", "faults"),
    [
        ([0, 1, 2], {}),
        ([0, 3], {"skipped": 2}),
        ([0, 1, 1, 2], {"duplicated or reordered": 1}),
        ([0, 2, 1], {"skipped": 1, "duplicated or reordered": 1}),
    ],
)
def test_the_numbered_stream_detects_loss_duplicates_and_reordering(numbers, faults) -> None:
    checker = sequence.Checker()
    for number in numbers:
        checker.check(1, number)
    assert checker.faults == faults
