"""Runs seeds in several processes, for a number of them or for a time.

In: seeds, and maybe the name of a planted defect. Out: ``Report``. Invariant: each process has the cores as they are but for the number
of slots, and the same order of its sets (``PYTHONHASHSEED``): so a seed gives the same run wherever it is run.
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
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.machinery import SourceFileLoader
from pathlib import Path
from string import ascii_lowercase
from types import ModuleType
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from multiprocessing.sharedctypes import Synchronized

    from coverage import Coverage

    from tests.sim.world import World

Result = TypeVar("Result")

# Of this many seeds one is run twice: both runs are the same, to the last message.
TWICE_EVERY: Final = 80
# Beside one of this many there is a life of two nodes, which have rules of their own.
PAIR_EVERY: Final = 16
# Where lines are counted, one of this many lives has subscriptions, and one a cloud tier.
_COUNTED_EVERY: Final = 11
# The next seed that no process has begun; behind the last one once enough has failed.
_next: "Synchronized[int]"
_looking: "Coverage | None" = None
_library: "_Library"


@dataclass(slots=True)
class Report:
    """What came of some seeds; ``failures`` say what did not hold, by seed. Of ``pairs``, clusters of two, nothing else is counted."""

    seeds: int = 0
    events: int = 0
    publishes: int = 0
    acks: int = 0
    acks_elsewhere: int = 0
    acks_quorum: int = 0
    lost: int = 0
    unknown: int = 0
    leader_changes: int = 0
    subscribed: int = 0
    """Seeds with subscriptions."""
    deliveries: int = 0
    settled: int = 0
    virtual_s: float = 0
    cpu_s: float = 0
    twice: int = 0
    pairs: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    failures: dict[int, str] = field(default_factory=dict)

    def add(self, other: "Report") -> None:
        for name in self.__dataclass_fields__:
            if name in ("faults", "failures"):
                getattr(self, name).update(getattr(other, name))
            else:
                setattr(self, name, getattr(self, name) + getattr(other, name))


def told(report: Report, bug: str = "") -> str:
    """What failed, each with the command that repeats it."""
    planted = f" --bug {bug}" if bug else ""
    return "".join(
        f"\nseed {seed}: python -m tests.sim --first {seed} --seeds 1{planted}\n{why}"
        for seed, why in sorted(report.failures.items())
    )


@contextmanager
def _folder() -> Iterator[Path]:
    """Where syncs cost nothing, if there is such a place."""
    memory = Path("/dev/shm")
    place = memory if os.access(memory, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="sprawl-sim-", dir=place) as name:
        yield Path(name)


def _begin_run(next_seed: "Synchronized[int]", bug: str, lines: Path | None, nodes: int) -> None:
    global _next  # noqa: PLW0603 # of the process
    _next = next_seed
    begin(bug, lines)
    if nodes:
        from tests.sim import world

        world.clusters[:] = [ascii_lowercase[:nodes]]


def begin(bug: str = "", lines: Path | None = None) -> None:
    """Makes this process one of simulations."""
    global _looking, _library  # noqa: PLW0603 # of the process
    if lines is not None:
        from tests.sim.cover import look

        _looking = look(lines)
    # Tests beside it wait for nodes.
    os.nice(5)
    from sprawl.cluster.control import engine
    from tests.sim import slots

    slots.few()
    if lines is not None:
        from tests.sim import cloud, consumers

        # Lines are counted in few lives, too few of which would have these.
        cloud.share, consumers.every = 1 / _COUNTED_EVERY, _COUNTED_EVERY
    _library = _Library()
    engine.own_copy = _library.own_copy
    # What nodes say of crashes and elections, and the library's debug lines.
    logging.disable(logging.CRITICAL)
    # A process may end before the first step of a task.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    if bug:
        from tests.sim.planted import plant

        plant(bug)


class _Library:
    """Gives what ``own_copy`` does; copies that one life had the next one has again."""

    def __init__(self) -> None:
        # It asks for a module of Python 2 first, which each copy would look for in all folders.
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

    def end_life(self) -> None:
        """No engine goes on; what they had put into their copies is taken out."""
        for module, names in self._copies[: self._used_count]:
            module.__dict__.update(names)
        self._used_count = 0

    def own_copy(self) -> ModuleType:
        """One that no other engine of this life has."""
        if self._used_count == len(self._copies):
            module = importlib.util.module_from_spec(self._spec)
            exec(self._code, module.__dict__)
            self._copies.append((module, dict(module.__dict__)))
        self._used_count += 1
        return self._copies[self._used_count - 1][0]


def live(seed: int, life: Callable[["World"], Result], names: str = "") -> Result:
    """One life of a cluster, maybe of these nodes, in a process that has begun with ``begin``."""
    from sprawl.log.readers import ReaderTable
    from tests.sim.world import World

    with _folder() as folder:
        world = World(seed, folder, names)
        try:
            return life(world)
        finally:
            _library.end_life()
            for shelf in world.shelves:
                # It lies in the machine's memory, and would stay there.
                ReaderTable(shelf.store.path).remove()


def run_seed(seed: int) -> tuple[Report, str]:
    """One life as it comes, and its trace; raises AssertionError for what does not hold."""
    from tests.sim.faults import befall

    result = live(seed, lambda world: world.run(befall))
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
        int(result.deliveries > 0),
        result.deliveries,
        result.settled,
        result.virtual_s,
        faults=Counter(result.faults),
    )
    return report, result.trace


def _run_pair(seed: int) -> None:
    """A life of two nodes."""
    from tests.sim.faults import befall
    from tests.sim.world import PAIR

    live(seed, lambda world: world.run(befall), PAIR)


def _take_seed(end: int) -> int | None:
    """One that no process has begun."""
    with _next.get_lock():
        seed = _next.value
        _next.value = min(seed + 1, end)
    return seed if seed < end else None


def _run(end: int, end_s: float, failures_max: int) -> Report:
    """One seed after another, as this process gets to them."""
    total = Report()
    began_s = time.process_time()
    # A life leaves circles; they are looked for between two, and not among the modules.
    gc.disable()
    gc.collect()
    gc.freeze()
    while (not total.seeds or time.monotonic() < end_s) and (seed := _take_seed(end)) is not None:
        try:
            report, trace = run_seed(seed)
            if seed % TWICE_EVERY == 0:
                report.twice = 1
                assert run_seed(seed)[1] == trace, "its second run was another one"
            if seed % PAIR_EVERY == 0:
                report.pairs = 1
                _run_pair(seed)
        except Exception:  # noqa: BLE001 # whatever a core raises is told with its seed
            report = Report(1, failures={seed: traceback.format_exc()})
        total.add(report)
        if len(total.failures) >= failures_max:
            _next.value = end
        # Tasks that the first one closes have something to do in their world, which only the second one takes.
        gc.collect()
        gc.collect()
        # What outlives a life, as copies of the library, is not looked at again.
        gc.freeze()
    total.cpu_s = time.process_time() - began_s
    if _looking is not None:
        _looking.stop()
        _looking.save()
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
    """Runs seeds from ``first`` on, until all are done, the time is over, or some failed; a process that gets one runs it whatever the time.

    In the folder ``lines`` each leaves which lines of the cores it ran. With ``nodes`` all clusters have so many.
    """
    processes = min(count, processes or os.cpu_count() or 1)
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
