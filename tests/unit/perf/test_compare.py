"""Evaluation of performance budgets as passed, failed or unmeasured."""

import importlib.util
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[3]


def load(path: str) -> ModuleType:
    """Import a script by path, because ``perf`` is not an installed package."""
    spec = importlib.util.spec_from_file_location(f"checkout_{Path(path).stem}", ROOT / path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


compare = load("perf/compare.py")


def entry(value: float, spread: float = 1.1, rounds: int = 3) -> dict[str, Any]:
    """Build ``rounds`` samples with median ``value``, the last ``spread`` times the first."""
    figures = [value, *[value] * (rounds - 2), value * spread][:rounds]
    return {
        "median": {"value": value, "p99_us": value},
        "samples": [{"value": figure, "p99_us": figure} for figure in figures],
    }


def result(date: str = "2026-01-01", **systems: dict[str, Any]) -> dict[str, Any]:
    return {"row": "r", "date": date, "systems": systems}


RATIO = compare.Budget(row="r", against="nats", at_least=0.9, aim=1.2)


@pytest.mark.parametrize(
    ("node", "word"), [(89.9, "MISS"), (90.0, "ok"), (119.0, "ok"), (120.0, "aim"), (500.0, "aim")]
)
def test_ratio_is_compared_with_bound_and_target(node: float, word: str) -> None:
    verdict = compare.judge(RATIO, result(sprawl=entry(node), nats=entry(100.0)), 1.5)
    assert (verdict.word, verdict.figure) == (word, node / 100)


@pytest.mark.parametrize(("node", "word"), [(130.0, "aim"), (200.0, "ok"), (201.0, "MISS")])
def test_upper_bound_passes_lower_values(node: float, word: str) -> None:
    budget = compare.Budget(row="r", against="nats", metric="p99_us", at_most=2.0, aim=1.3)
    assert compare.judge(budget, result(sprawl=entry(node), nats=entry(100.0)), 1.5).word == word


def test_an_absolute_bound_needs_no_peer_and_ignores_spread() -> None:
    budget = compare.Budget(row="r", unit="bytes", at_most=400)
    assert compare.judge(budget, result(sprawl=entry(400.0, 9.0)), 1.5).word == "ok"
    assert compare.judge(budget, result(sprawl=entry(401.0)), 1.5).word == "MISS"


def test_noisy_peer_result_is_not_counted() -> None:
    for spread in (1.51, -1.0):
        found = compare.judge(RATIO, result(sprawl=entry(200.0), nats=entry(100.0, spread)), 1.5)
        assert found.word == "repeat"
    wide_node = result(sprawl=entry(200.0, 9.0), nats=entry(100.0, 1.5))
    assert compare.judge(RATIO, wide_node, 1.5).word == "aim"


def test_spread_is_computed_from_budget_metric() -> None:
    budget = compare.Budget(row="r", against="nats", metric="p99_us", at_most=2.0)
    peer = entry(100.0)
    peer["samples"][0]["p99_us"] = 300.0
    assert compare.judge(budget, result(sprawl=entry(100.0), nats=peer), 1.5).word == "repeat"
    assert compare.judge(RATIO, result(sprawl=entry(100.0), nats=peer), 1.5).word == "ok"


def test_server_cpu_replaces_a_rate_that_the_load_generator_limited() -> None:
    node, peer = entry(100.0), entry(100.0)
    for side, cpu_us in ((node, 4.0), (peer, 2.0)):
        for figures in (side["median"], *side["samples"]):
            figures["cpu_us"] = cpu_us
    assert compare.judge(RATIO, result(sprawl=node, nats=peer), 1.5).figure == 1.0
    peer["median"]["generator_limited"] = 1
    found = compare.judge(RATIO, result(sprawl=node, nats=peer), 1.5)
    assert (found.word, found.figure) == ("MISS", 0.5)
    assert "server CPU" in found.note


def test_fewer_than_three_rounds_do_not_count() -> None:
    found = compare.judge(RATIO, result(sprawl=entry(200.0), nats=entry(100.0, 1.0, 2)), 1.5)
    assert found.word == "repeat"


def test_missing_peer_node_or_result_is_unmeasured_with_reason() -> None:
    assert compare.judge(RATIO, None, 1.5).word == "unmeasured"
    missing = {"note": "nats: not here", "samples": []}
    found = compare.judge(RATIO, result(sprawl=entry(1.0), nats=missing), 1.5)
    assert (found.word, found.note) == ("unmeasured", "nats: not here")
    assert compare.judge(RATIO, result(nats=entry(1.0)), 1.5).word == "unmeasured"


def test_newest_result_of_a_row_is_used() -> None:
    results = [result("2026-01-02T05"), result("2026-01-02T11"), result("2025-12-31")]
    assert compare.newest(results)["r"]["date"] == "2026-01-02T11"


@pytest.mark.parametrize(
    "text",
    [
        '[[budget]]\nrow = "r"\nagainst = "nats"',
        '[[budget]]\nrow = "r"\nagainst = "nats"\nat_least = 1\nat_most = 2',
        '[[budget]]\nrow = "r"\nat_least = 1',
        '[[budget]]\nrow = "r"\nagainst = "nats"\nat_least = 1.0\naim = 0.9',
        '[[budget]]\nrow = "r"\nagainst = "nats"\nat_leats = 1.0',
        '[[budget]]\nrow = "r"\nagainst = "nats"\nat_least = 1.0\nstate = "soon"',
        "",
    ],
)
def test_invalid_budget_is_rejected(text: str) -> None:
    with pytest.raises(compare.BadBudget):
        compare.read_budgets("peer_spread_max = 1.5\n" + text)


def test_exit_code_reflects_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    budgets = tmp_path / "budgets.toml"
    budgets.write_text(
        'peer_spread_max = 1.5\n[[budget]]\nrow = "r"\nagainst = "nats"\nat_least = 0.9\n'
    )
    arguments = ["compare.py", "--budgets", str(budgets), "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", arguments)
    assert compare.main() == 1
    (tmp_path / "fuzz-2026-01-01.json").write_text("[]")  # unrelated result file, ignored
    (tmp_path / "2026-01-01-r.json").write_text(
        json.dumps(result(sprawl=entry(1.0), nats=entry(1.0)))
    )
    assert compare.main() == 0
    (tmp_path / "2026-02-01-r.json").write_text(
        json.dumps(result("2026-02-01", sprawl=entry(0.8), nats=entry(1.0)))
    )
    capsys.readouterr()
    assert compare.main() == 1
    assert "MISS" in capsys.readouterr().out
    budgets.write_text("peer_spread_max = [")
    assert compare.main() == 2


def test_budget_without_a_result_fails_only_with_all(tmp_path, monkeypatch, capsys) -> None:
    budget = '[[budget]]\nrow = "{}"\nagainst = "nats"\nat_least = 0.9\n'
    budgets = tmp_path / "budgets.toml"
    budgets.write_text("peer_spread_max = 1.5\n" + budget.format("r") + budget.format("other"))
    (tmp_path / "2026-01-01-r.json").write_text(
        json.dumps(result(sprawl=entry(1.0), nats=entry(1.0)))
    )
    arguments = ["compare.py", "--budgets", str(budgets), "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", arguments)
    assert compare.main() == 0
    assert "1 budgets have no result" in capsys.readouterr().out
    monkeypatch.setattr(sys, "argv", [*arguments, "--all"])
    assert compare.main() == 1
    assert "other (no result yet)" in capsys.readouterr().out


def test_every_budget_names_a_row_and_a_system_that_are_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(str(ROOT))
    from bench.balancing.__main__ import FIGURES as BALANCING_FIGURES
    from bench.capacity.__main__ import FIGURES as CAPACITY_FIGURES
    from bench.cloud import FIGURES as CLOUD_FIGURES
    from bench.cloud_reads import FIGURES as CLOUD_READ_FIGURES
    from bench.cluster import FIGURES as CLUSTER_FIGURES
    from bench.dead_letters import FIGURES as DEAD_LETTER_FIGURES
    from bench.disk import FIGURES as DISK_FIGURES
    from bench.failover import FIGURES as FAILOVER_FIGURES
    from bench.forecast import ROW, TITLE, UNIT
    from bench.job_cost.rows import ROWS as JOB_COST_ROWS
    from bench.job_requests.__main__ import ROWS as JOB_REQUEST_ROWS
    from bench.jobs.__main__ import ROWS as JOB_ROWS
    from bench.keys.__main__ import figures as key_figures
    from bench.mirror import figures as mirror_figures
    from bench.overload import FIGURES as OVERLOAD_FIGURES
    from bench.parsers.__main__ import ROW as PARSERS_ROW
    from bench.peers.rows import ROWS
    from bench.predictor import FIGURES as PREDICTOR_FIGURES
    from bench.queues.__main__ import rows_of as queue_rows_of
    from bench.queues.workload import Workload
    from bench.replicas import FIGURES as REPLICAS_FIGURES
    from bench.round_trips import FIGURES as ROUND_TRIP_FIGURES
    from bench.scaling.__main__ import FIGURES as SCALING_FIGURES
    from bench.sqs.__main__ import FIGURES as SQS_FIGURES
    from bench.sustained.rows import ROWS as SUSTAINED_ROWS
    from bench.transactions import FIGURES as TRANSACTION_FIGURES
    from bench.webhooks import FIGURES as WEBHOOK_FIGURES

    figures = DISK_FIGURES | CLOUD_FIGURES | OVERLOAD_FIGURES | CLUSTER_FIGURES | FAILOVER_FIGURES
    figures |= BALANCING_FIGURES | ROUND_TRIP_FIGURES
    figures |= CAPACITY_FIGURES | mirror_figures()
    figures |= PREDICTOR_FIGURES | REPLICAS_FIGURES | SCALING_FIGURES | {ROW: (TITLE, UNIT, None)}
    figures |= WEBHOOK_FIGURES | queue_rows_of(Workload()) | queue_rows_of(Workload(scale=10))
    figures |= DEAD_LETTER_FIGURES | TRANSACTION_FIGURES | key_figures(60)
    figures |= CLOUD_READ_FIGURES | SQS_FIGURES
    figures[PARSERS_ROW["row"]] = PARSERS_ROW["title"], PARSERS_ROW["unit"], None
    budgets, _ = compare.read_budgets((ROOT / "perf" / "budgets.toml").read_text())
    # These compare unlike work, or are limited by the hardware.
    without_target = {"synced-single", "http-publish-synced", "cloud-producer"}
    without_target.add("synced-batch-fast-disk")
    without_target |= {row for row in SUSTAINED_ROWS if row.startswith("commit-")}
    assert set(SUSTAINED_ROWS) - {budget.row for budget in budgets} == without_target
    for budget in budgets:
        if budget.row in SUSTAINED_ROWS:
            side = SUSTAINED_ROWS[budget.row].sides[budget.against or compare.NODE]
            assert not side.is_optional, budget
            continue
        if budget.row in JOB_REQUEST_ROWS:
            assert budget.against == "bullmq", budget
            continue
        if budget.row in JOB_COST_ROWS:
            assert (budget.against or compare.NODE) in JOB_COST_ROWS[budget.row].systems, budget
            continue
        if budget.row in JOB_ROWS or (budget.against and budget.row in figures):
            assert budget.against in (JOB_ROWS | figures)[budget.row][2], budget
            continue
        if budget.row in figures:
            _, unit, _ = figures[budget.row]
            assert budget.against is None, budget
            # A row's unit is that of its main value.
            assert budget.unit == unit or budget.metric != "value", budget
            continue
        assert budget.against is None or budget.against in ROWS[budget.row].loads, budget
        assert budget.unit in ("", ROWS[budget.row].unit), budget
