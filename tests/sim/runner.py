"""Runs simulation seeds in worker processes, optionally with a planted bug.

Workers use a reduced slot count and a fixed ``PYTHONHASHSEED``, so that a seed gives the same run
on every machine.
"""

import gc
import importlib.util
import logging
import multiprocessing
import os
import sys
import tempfile
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.machinery import SourceFileLoader
from pathlib import Path
from string import ascii_lowercase
from types import ModuleType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from multiprocessing.sharedctypes import Synchronized

    from coverage import Coverage

    from tests.sim.world import World


# One in this many seeds runs twice, to check that the traces are identical.
TWICE_EVERY: Final = 80
# One in this many seeds also runs a two-node cluster, which has its own rules.
PAIR_EVERY: Final = 16
# The next seed to run, shared by all workers. Set to the end after too many failures.
_next: Synchronized[int]
_coverage: Coverage | None = None
_library: _Library


@dataclass(slots=True)
class Report:
    """Totals over several seeds, with a traceback per failed seed. Two-node runs add no totals."""

    seeds: int = 0
    events: int = 0
    publishes: int = 0
    acks: int = 0
    acks_elsewhere: int = 0
    acks_quorum: int = 0
    lost: int = 0
    unknown: int = 0
    leader_changes: int = 0
    dropped: int = 0
    virtual_s: float = 0
    cpu_s: float = 0
    twice: int = 0
    pairs: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    failures: dict[int, str] = field(default_factory=dict)

    def add(self, other: Report) -> None:
        for name in self.__dataclass_fields__:
            if name in ("faults", "failures"):
                getattr(self, name).update(getattr(other, name))
            else:
                setattr(self, name, getattr(self, name) + getattr(other, name))


def format_failures(report: Report, bug: str = "") -> str:
    """Format each failure with the command that reproduces it."""
    planted = f" --bug {bug}" if bug else ""
    return "".join(
        f"\nseed {seed}: python -m tests.sim --first {seed} --seeds 1{planted}\n{why}"
        for seed, why in sorted(report.failures.items())
    )


@contextmanager
def _folder() -> Iterator[Path]:
    """Yield a temporary directory, in memory if possible so that fsync is free."""
    memory = Path("/dev/shm")
    place = memory if os.access(memory, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="sprawl-sim-", dir=place) as name:
        yield Path(name)


def _begin_run(next_seed: Synchronized[int], bug: str, lines: Path | None, nodes: int) -> None:
    global _next  # noqa: PLW0603 # per-process state
    _next = next_seed
    begin(bug, lines)
    if nodes:
        from tests.sim import world

        world.clusters[:] = [ascii_lowercase[:nodes]]


def begin(bug: str = "", lines: Path | None = None) -> None:
    """Patch this process for running simulations."""
    global _coverage, _library  # noqa: PLW0603 # per-process state
    if lines is not None:
        from tests.sim.cover import start_coverage

        _coverage = start_coverage(lines)
    # Yield the CPU to concurrent tests that wait for real nodes.
    os.nice(5)
    from sprawl.cluster.control import engine
    from tests.sim import slots

    slots.few()
    _library = _Library()
    engine.own_copy = _library.own_copy
    # Silence the expected warnings about crashes and elections.
    logging.disable(logging.CRITICAL)
    # A simulated process may exit before one of its tasks has started.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    if bug:
        from tests.sim.planted import plant

        plant(bug)


class _Library:
    """A pool of private PySyncObj module copies, reused across runs for speed."""

    def __init__(self) -> None:
        # The library first tries a Python 2 import, which would search the path for every copy.
        sys.modules.setdefault("Queue", None)  # type: ignore[arg-type]
        spec = importlib.util.find_spec("pysyncobj.syncobj")
        assert spec is not None
        assert isinstance(spec.loader, SourceFileLoader)
        code = spec.loader.get_code(spec.name)
        assert code is not None
        self._spec: Final = spec
        self._code: Final = code
        self._copies: Final[list[tuple[ModuleType, dict[str, object]]]] = []
        self._used_count = 0

    def release_all(self) -> None:
        """Undo the engines' patches and return all copies to the pool."""
        for module, names in self._copies[: self._used_count]:
            module.__dict__.update(names)
        self._used_count = 0

    def own_copy(self) -> ModuleType:
        """Return a copy that no other engine of this run uses."""
        if self._used_count == len(self._copies):
            module = importlib.util.module_from_spec(self._spec)
            exec(self._code, module.__dict__)
            self._copies.append((module, dict(module.__dict__)))
        self._used_count += 1
        return self._copies[self._used_count - 1][0]


def run_scenario[Result](
    seed: int, scenario: Callable[[World], Result], names: Sequence[str] = ""
) -> Result:
    """Run a scenario on a new ``World`` and clean up. Call ``begin`` first.

    A panic raises AssertionError, like any other violation.
    """
    from tests.sim.loop import is_panic
    from tests.sim.world import World

    with _folder() as folder:
        world = World(seed, folder, names)
        try:
            return scenario(world)
        except BaseException as error:
            if is_panic(error):
                raise AssertionError(f"panic in native code: {error}") from error
            raise
        finally:
            _library.release_all()


def run_seed(seed: int) -> tuple[Report, str]:
    """Run one seed and return its report and trace hash. A violation raises AssertionError."""
    from tests.sim.faults import schedule_faults

    result = run_scenario(seed, lambda world: world.run(schedule_faults))
    report = Report(
        1,
        result.events,
        result.publishes,
        result.acks,
        result.acks_elsewhere,
        result.acks_quorum,
        result.lost,
        result.unknown,
        result.leader_changes,
        result.dropped,
        result.virtual_s,
        faults=Counter(result.faults),
    )
    return report, result.trace


def _run_pair(seed: int) -> None:
    """Run a seed with a two-node cluster."""
    from tests.sim.faults import schedule_faults
    from tests.sim.world import PAIR

    run_scenario(seed, lambda world: world.run(schedule_faults), PAIR)


def _take_seed(end: int) -> int | None:
    """Claim the next seed, or return None if none is left."""
    with _next.get_lock():
        seed = _next.value
        _next.value = min(seed + 1, end)
    return seed if seed < end else None


def _run(end: int, end_s: float, failures_max: int) -> Report:
    """Run seeds in this worker until they, the time or the allowed failures run out."""
    total = Report()
    began_s = time.process_time()
    # Collect reference cycles only between runs, and exclude the imported modules.
    gc.disable()
    gc.collect()
    gc.freeze()
    while (not total.seeds or time.monotonic() < end_s) and (seed := _take_seed(end)) is not None:
        try:
            report, trace = run_seed(seed)
            if seed % TWICE_EVERY == 0:
                report.twice = 1
                assert run_seed(seed)[1] == trace, "the run is not deterministic"
            if seed % PAIR_EVERY == 0:
                report.pairs = 1
                _run_pair(seed)
        except Exception:  # noqa: BLE001 # any failure is reported with its seed
            report = Report(1, failures={seed: traceback.format_exc()})
        total.add(report)
        if len(total.failures) >= failures_max:
            _next.value = end
        # The first pass closes coroutines, whose cleanup leaves garbage for the second.
        gc.collect()
        gc.collect()
        # Exclude long-lived objects, such as the library copies, from later passes.
        gc.freeze()
    total.cpu_s = time.process_time() - began_s
    if _coverage is not None:
        _coverage.stop()
        _coverage.save()
    return total


def run(
    first: int,
    count: int,
    *,
    processes: int = 0,
    seconds: float = 1e9,
    bug: str = "",
    failures_max: int = 3,
    lines: Path | None = None,
    nodes: int = 0,
) -> Report:
    """Run ``count`` seeds from ``first``, stopping early on the time or failure limit.

    Each worker runs at least one seed if any is left. Coverage data is written to the directory
    ``lines``, and ``nodes`` fixes the cluster size.
    """
    processes = min(count, processes or os.process_cpu_count() or 1)
    end_s = time.monotonic() + seconds
    before = os.environ.get("PYTHONHASHSEED")
    os.environ["PYTHONHASHSEED"] = "0"
    total = Report()
    try:
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(
            processes,
            context,
            initializer=_begin_run,
            initargs=(context.Value("q", first), bug, lines, nodes),
        ) as pool:
            runs = [pool.submit(_run, first + count, end_s, failures_max) for _ in range(processes)]
            for each in runs:
                total.add(each.result())
    finally:
        if before is None:
            del os.environ["PYTHONHASHSEED"]
        else:
            os.environ["PYTHONHASHSEED"] = before
    return total


def find_bug(bug: str, first: int, count: int) -> int | None:
    """Return a seed that fails because of a planted bug, or None if none of them fails.

    Raises AssertionError if the seed also fails without the bug, or if the bug's patch no longer
    fits the code.
    """
    report = run(first, count, bug=bug, failures_max=1)
    if not report.failures:
        return None
    seed, trace = min(report.failures.items())
    error = trace.rstrip().rpartition("\n")[2]
    is_stale = error.startswith(("TypeError", "AttributeError", "NameError"))
    assert not is_stale, f"{bug} no longer fits the code:{format_failures(report, bug)}"
    control = run(seed, 1)
    assert not control.failures, f"seed {seed} also fails without {bug}:\n{control.failures[seed]}"
    return seed
