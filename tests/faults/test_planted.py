"""The fault tests detect every injected bug and pass on the bug-free model.

By default the seed selects one model or product bug. ``make faults`` runs all of them, and
``SPRAWL_FAULTS_BUG`` selects one by name. Timing-dependent bugs are tried with several seeds.
"""

import os
import re
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.faults import (
    test_corruption,
    test_crashes,
    test_full_disk,
    test_log_files,
    test_syscalls,
)
from tests.faults.churn import VOLUME_BYTES
from tests.faults.faults import Kill9, PowerCut
from tests.faults.harness import FORM, PROGRAM, Harness
from tests.faults.io_shim import IoFault
from tests.faults.planted import MODEL_BUGS, PRODUCT_BUGS
from tests.support.nodes.process import StartFailed
from tests.support.system.volume import Volume

pytestmark = [
    pytest.mark.fault,
    pytest.mark.timeout(900),
    pytest.mark.needs("strace", "power-cut"),
]
_VOLUME_BYTES = 64 << 20
_TRIES = 3
_FOUND = (AssertionError, StartFailed, pytest.fail.Exception)


class Scenario(NamedTuple):
    """A fault test to run on a node, which has its own volume unless ``volume_bytes`` is 0."""

    run: Callable[[Harness, Any], object]
    volume_bytes: int = 0


def _harm_files(harness: Harness, _: None) -> None:
    kept = test_corruption.SavedDirectory(harness, is_clean=True)
    test_corruption.harm_files(kept, kept.files())


MODEL_SCENARIOS: dict[str, Scenario] = {
    "kill": Scenario(lambda h, _: test_crashes.cycles(h, Kill9(h.history), 4)),
    "power": Scenario(
        lambda h, v: test_crashes.cycles(h, PowerCut(h.history, v), 3), _VOLUME_BYTES
    ),
    "order": Scenario(lambda h, _: test_syscalls.trace_order(h, 1_000)),
    "eio": Scenario(lambda h, _: test_syscalls.fail_sync(h, 1)),
    "full": Scenario(lambda h, v: test_full_disk.fill(h, v, leave_bytes=0, count=1), _VOLUME_BYTES),
    "flips": Scenario(lambda h, _: test_corruption.flip_bits(h, 10)),
    "harms": Scenario(_harm_files),
}
# The model has no log files.
SCENARIOS: dict[str, Scenario] = MODEL_SCENARIOS | {
    "kill-large": Scenario(lambda h, _: test_crashes.churn_cycles(h, Kill9(h.history), 2)),
    "power-churn": Scenario(
        lambda h, v: test_crashes.churn_cycles(h, PowerCut(h.history, v), 2), VOLUME_BYTES
    ),
    "order-churn": Scenario(lambda h, _: test_syscalls.trace_file_changes(h, 2)),
    "order-direct": Scenario(lambda h, _: test_syscalls.trace_direct_writes(h)),
    "eio-large": Scenario(lambda h, _: test_syscalls.fail_sync(h, 1, is_large=True)),
    "enospc": Scenario(lambda h, _: test_syscalls.fail_writes(h)),
    "flips-large": Scenario(lambda h, _: test_corruption.flip_newest_extents(h, 2)),
    "old-lmdb": Scenario(lambda h, _: test_log_files.restore_old_lmdb_file(h)),
    "held-read": Scenario(lambda h, _: test_log_files.read_during_rewrite(h)),
    "purge": Scenario(lambda h, _: test_log_files.purge_everything(h)),
}
# Each bug's program, detecting scenario and expected failure.
_BUGS = {f"model {name}": ("model", *found) for name, found in MODEL_BUGS.items()}
if PROGRAM == "sprawl":
    _BUGS |= {f"sprawl {name}": ("planted", *bug[1:]) for name, bug in PRODUCT_BUGS.items()}


@pytest.mark.skipif(FORM == "long", reason="all are planted")
def test_a_randomly_chosen_injected_bug_is_detected(tmp_path: Path, seed: int) -> None:
    names = sorted(_BUGS)
    bug = os.environ.get("SPRAWL_FAULTS_BUG", names[seed % len(names)])
    _assert_found(tmp_path, seed, bug)


@pytest.mark.skipif(FORM != "long", reason="one is drawn; make faults plants all")
@pytest.mark.parametrize("bug", sorted(_BUGS))
def test_an_injected_bug_is_detected(tmp_path: Path, seed: int, bug: str) -> None:
    _assert_found(tmp_path, seed, bug)


def _assert_found(tmp_path: Path, seed: int, bug: str) -> None:
    print(f"SPRAWL_FAULTS_BUG='{bug}'")  # noqa: T201
    program, scenario, says = _BUGS[bug]
    for attempt in range(_TRIES):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        output = _break(SCENARIOS[scenario], folder, program, bug.partition(" ")[2], seed + attempt)
        print(f"seed {seed + attempt}: {output[:300]}")  # noqa: T201
        # A node that cannot plant its bug fails too, but proves nothing.
        assert "planted_node.py" not in output or "plant(" not in output, output
        if output and re.search(says, output):
            return
    pytest.fail(f"{bug} is not found with {_TRIES} seeds, or for another reason")


def _break(scenario: Scenario, folder: Path, program: str, bug: str, seed: int) -> str:
    """Run a scenario with a bug and return its failure text, or an empty string if it passes."""
    try:
        _run(scenario, folder, program, bug, seed)
    except _FOUND as found:
        return str(found) or type(found).__name__
    return ""


def _run(scenario: Scenario, folder: Path, program: str, bug: str, seed: int) -> None:
    fault = PRODUCT_BUGS[bug][0] if program == "planted" else None
    settings = fault.build_environment(folder) if isinstance(fault, IoFault) else {}
    with ExitStack() as stack:
        volume = None
        if scenario.volume_bytes:
            volume = stack.enter_context(Volume(folder / "volume", scenario.volume_bytes))
        directory = (volume.path if volume else folder) / "data"
        harness = Harness(folder, directory, seed, program=program, planted=bug, settings=settings)
        scenario.run(stack.enter_context(harness), volume)


@pytest.mark.parametrize("scenario", MODEL_SCENARIOS)
def test_the_model_without_a_bug_passes(tmp_path: Path, seed: int, scenario: str) -> None:
    _run(MODEL_SCENARIOS[scenario], tmp_path, "model", "", seed)
