"""Run the seeds or plans that the command line selects, and report on them."""

# ruff: noqa: T201

import shutil
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tests.accounting.plan import Plan
from tests.simulation import step_lifecycle
from tests.simulation.isolation import Result, import_server, run_isolated
from tests.simulation.job_lifecycle import node_count_of, run_job_lifecycle
from tests.simulation.plans import load_plan, plan_of_seed, save_plan, shrink_plan, simulate
from tests.simulation.replica_faults import replica_count_of, run_replica_faults
from tests.simulation.scenarios import SCENARIOS

_COMMAND: Final = ".venv/bin/python -m tests.simulation"
_FAILURE_LINES_MAX: Final = 120


class _Run(NamedTuple):
    """A run, and the arguments that select it. Only one with a ``plan`` can be shrunk."""

    name: str
    arguments: str
    node_count: int
    simulate: Callable[[Path | None], Result]
    plan: Plan | None = None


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
    for name, arguments, node_count, run, plan in _select_runs(options):
        output = options.output / name
        result = run(_emptied(output) if is_chosen else None)
        if options.replay and (again := run(None)).trace_hash != result.trace_hash:
            failure = f"the replay has the trace {again.trace_hash}"
            result = replace(result, kind="nondeterminism", failure=failure)
        results.append(result)
        print(
            f"{name}: {f'FAILED ({result.kind})' if result.kind else 'passed'}, "
            f"{node_count} node(s), {result.virtual_s:.0f} virtual s, "
            f"{result.cpu_s:.1f} CPU s, trace {result.trace_hash}"
        )
        if result.kind:
            output.mkdir(parents=True, exist_ok=True)
            (output / "failure").write_text(result.failure)
            print(*result.failure.splitlines()[-_FAILURE_LINES_MAX:], sep="\n")
            bug = f" --bug {options.bug}" if options.bug else ""
            shrink = " --shrink 300" if plan else ""
            print(f"Replay it, with logs in {output}: {_COMMAND} {arguments}{bug}{shrink}")
            if plan and options.shrink and result.kind != "nondeterminism":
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


def _select_runs(options: Namespace) -> Iterator[_Run]:
    def of_plan(name: str, arguments: str, plan: Plan) -> _Run:
        return _Run(name, arguments, plan.node_count, partial(simulate, plan), plan)

    for path in options.plan:
        yield of_plan(f"plan-{path.stem}", f"--plan {path}", load_plan(path))
    for seed in () if options.plan else _select_seeds(options):
        if options.jobs:
            run = partial(run_isolated, partial(run_job_lifecycle, seed), seed)
            yield _Run(f"jobs-{seed}", f"--jobs --seed {seed}", node_count_of(seed), run)
        elif options.job_steps:
            run = partial(run_isolated, partial(step_lifecycle.run_step_lifecycle, seed), seed)
            node_count = step_lifecycle.node_count_of(seed)
            yield _Run(f"job-steps-{seed}", f"--job-steps --seed {seed}", node_count, run)
        elif options.replicas:
            run = partial(run_isolated, partial(run_replica_faults, seed), seed)
            yield _Run(f"replicas-{seed}", f"--replicas --seed {seed}", replica_count_of(seed), run)
        else:
            arguments = f"--seed {seed} --steps {options.steps}"
            yield of_plan(f"seed-{seed}", arguments, plan_of_seed(seed, options.steps))


def _select_seeds(options: Namespace) -> Sequence[int]:
    # Random numbers are the same in every simulated process, but the clock is still real.
    first = time.time_ns() // 1_000 % 1_000_000_000 if options.first is None else options.first
    return range(first, first + options.seeds) if options.seed is None else [options.seed]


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
