"""Run the seeds or plans that the command line selects, and report on them."""

# ruff: noqa: T201

import shutil
import time
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.accounting.plan import Plan
from tests.simulation.isolation import Result, import_server, run_isolated
from tests.simulation.plans import load_plan, plan_of_seed, save_plan, shrink_plan, simulate
from tests.simulation.scenarios import SCENARIOS

_COMMAND: Final = ".venv/bin/python -m tests.simulation"
_FAILURE_LINES_MAX: Final = 120


def run_command(options: Namespace) -> int:
    """Return the exit status."""
    import_server()
    if options.bug:
        from tests.simulation.planted import plant

        plant(options.bug)
    if options.scenario:
        return _run_scenario(options.scenario, options.output)
    deadline_s, results = time.monotonic() + options.seconds, list[Result]()
    is_chosen = options.seed is not None or bool(options.plan)
    for name, arguments, plan in _select_plans(options):
        output = options.output / name
        result = simulate(plan, _emptied(output) if is_chosen else None)
        if options.replay and (again := simulate(plan)).trace_hash != result.trace_hash:
            failure = f"the replay has the trace {again.trace_hash}"
            result = replace(result, kind="nondeterminism", failure=failure)
        results.append(result)
        print(
            f"{name}: {f'FAILED ({result.kind})' if result.kind else 'passed'}, "
            f"{plan.node_count} node(s), {result.virtual_s:.0f} virtual s, "
            f"{result.cpu_s:.1f} CPU s, trace {result.trace_hash}"
        )
        if result.kind:
            output.mkdir(parents=True, exist_ok=True)
            (output / "failure").write_text(result.failure)
            print(*result.failure.splitlines()[-_FAILURE_LINES_MAX:], sep="\n")
            bug = f" --bug {options.bug}" if options.bug else ""
            print(f"Replay it, with logs in {output}: {_COMMAND} {arguments}{bug} --shrink 300")
            if options.shrink and result.kind != "nondeterminism":
                _report_shrunk(shrink_plan(plan, result.kind, options.shrink), output / "shrunk")
        if time.monotonic() > deadline_s or (result.kind and not options.keep_going):
            break
    failed_count = sum(bool(one.kind) for one in results)
    cpu_s = sum(one.cpu_s for one in results) / max(len(results), 1)
    print(f"{len(results)} run(s), {failed_count} failed, {cpu_s:.1f} CPU s per run")
    return int(failed_count > 0)


def _run_scenario(name: str, output: Path) -> int:
    if name not in SCENARIOS:
        raise SystemExit(f"there is no scenario {name!r}; choose from {', '.join(SCENARIOS)}")
    result = run_isolated(SCENARIOS[name], 0, _emptied(output / name))
    print(f"{name}: {result.failure or 'passed'}")
    return int(bool(result.kind))


def _select_plans(options: Namespace) -> Iterator[tuple[str, str, Plan]]:
    """Yield each plan with its name and the arguments that select it."""
    if options.plan:
        for path in options.plan:
            yield f"plan-{path.stem}", f"--plan {path}", load_plan(path)
        return
    # Random numbers are the same in every simulated process, but the clock is still real.
    first = time.time_ns() // 1_000 % 1_000_000_000 if options.first is None else options.first
    for seed in range(first, first + options.seeds) if options.seed is None else [options.seed]:
        arguments = f"--seed {seed} --steps {options.steps}"
        yield f"seed-{seed}", arguments, plan_of_seed(seed, options.steps)


def _report_shrunk(plan: Plan, output: Path) -> None:
    result, path = simulate(plan, _emptied(output)), output.with_suffix(".json")
    save_plan(plan, path)
    print(f"Shrunk to {len(plan.steps)} step(s):\n{path.read_text()}")
    print(*result.failure.splitlines()[-_FAILURE_LINES_MAX:], sep="\n")
    print(f"To keep it as a test, copy {path} to tests/simulation/regressions/")


def _emptied(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder
