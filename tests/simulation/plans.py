"""Run, shrink, save and load plans of the accounting workload."""

import json
import time
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from tests.accounting.plan import Plan, Step, draw_plan
from tests.accounting.runner import run_plan
from tests.simulation.isolation import Result, run_isolated
from tests.simulation.shrink import shrink


def plan_of_seed(seed: int, step_count: int) -> Plan:
    """Draw a plan. A cluster runs half of the steps, which cost five times as much there."""
    plan = draw_plan(seed, step_count)
    return draw_plan(seed, step_count // 2) if plan.node_count > 1 else plan


def simulate(plan: Plan, output: Path | None = None) -> Result:
    return run_isolated(partial(run_plan, plan), plan.seed, output)


def shrink_plan(plan: Plan, kind: str, timeout_s: float) -> Plan:
    """Return the smallest plan found in time that fails in the same way."""
    deadline_s = time.monotonic() + timeout_s

    def fails(**changes: object) -> bool:
        return time.monotonic() < deadline_s and simulate(replace(plan, **changes)).kind == kind

    # One node first, because that makes all later attempts cheaper.
    simplest = {"node_count": 1, "has_bucket": False, "has_users": False, "settings": {}}
    for name, value in simplest.items():
        if getattr(plan, name) != value and fails(**{name: value}):
            plan = replace(plan, **{name: value})
    return replace(plan, steps=shrink(plan.steps, lambda steps: fails(steps=steps)))


def save_plan(plan: Plan, path: Path) -> None:
    """Write JSON with one step per line."""
    fields = asdict(plan)
    steps = ",\n".join(f"  {json.dumps(step)}" for step in fields.pop("steps"))
    path.write_text(f'{json.dumps(fields)[:-1]}, "steps": [\n{steps}\n]}}\n')


def load_plan(path: Path) -> Plan:
    fields = json.loads(path.read_text())
    return Plan(**fields | {"steps": tuple(Step(**step) for step in fields["steps"])})
