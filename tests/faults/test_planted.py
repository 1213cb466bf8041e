"""The fault tests detect every injected bug and pass on the bug-free model.

By default the seed selects one model or product bug. ``make faults`` runs all of them, and
``SPRAWL_FAULTS_BUG`` selects one by name. Timing-dependent bugs are tried with several seeds.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.faults import test_corruption, test_crashes, test_full_disk, test_syscalls
from tests.faults.faults import Kill9, PowerCut
from tests.faults.harness import FORM, PROGRAM, Harness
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
Scenario = Callable[[Path, str, str, int], None]


@contextmanager
def _on_volume(folder: Path, program: str, bug: str, seed: int) -> Iterator[tuple[Harness, Volume]]:
    with (
        Volume(folder / "volume", _VOLUME_BYTES) as volume,
        Harness(folder, volume.path / "data", seed, program=program, planted=bug) as harness,
    ):
        yield harness, volume


def _kill(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        test_crashes.cycles(harness, Kill9(harness.history), 4)


def _kill_large(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        # Each commit then spans several log fragments.
        test_crashes.cycles(harness, Kill9(harness.history), 4, body_bytes=32_768)


def _power(folder: Path, program: str, bug: str, seed: int) -> None:
    with _on_volume(folder, program, bug, seed) as (harness, volume):
        test_crashes.cycles(harness, PowerCut(harness.history, volume), 3)


def _order(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        test_syscalls.trace_order(harness, 1_000)


def _order_large(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        # Too large for the journal.
        test_syscalls.trace_order(harness, 200, body_bytes=100_000)


def _eio(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        test_syscalls.fail_sync(harness, 1)


def _full(folder: Path, program: str, bug: str, seed: int) -> None:
    with _on_volume(folder, program, bug, seed) as (harness, volume):
        test_full_disk.fill(harness, volume, leave_bytes=0, count=1)


def _flips(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        test_corruption.flip_bits(harness, 10)


def _harms(folder: Path, program: str, bug: str, seed: int) -> None:
    with Harness(folder, folder / "data", seed, program=program, planted=bug) as harness:
        kept = test_corruption.SavedDirectory(harness, is_clean=True)
        test_corruption.harm_files(kept)


SCENARIOS: dict[str, Scenario] = {
    "kill": _kill,
    "kill-large": _kill_large,
    "power": _power,
    "order": _order,
    "order-large": _order_large,
    "eio": _eio,
    "full": _full,
    "flips": _flips,
    "harms": _harms,
}
# Each bug's program, detecting scenario and expected failure.
_BUGS = {f"model {name}": ("model", *found) for name, found in MODEL_BUGS.items()}
if PROGRAM == "sprawl":
    _BUGS |= {
        # The product has more internal checks, so it may fail to start where the model loses data.
        f"sprawl {name}": ("planted", scenario, ".")
        for name, (_, scenario) in PRODUCT_BUGS.items()
    }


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
        if output and re.search(says, output):
            return
    pytest.fail(f"{bug} is not found with {_TRIES} seeds, or for another reason")


def _break(scenario: Scenario, folder: Path, program: str, bug: str, seed: int) -> str:
    """Run a scenario with a bug and return its failure text, or an empty string if it passes."""
    try:
        scenario(folder, program, bug, seed)
    except _FOUND as found:
        return str(found) or type(found).__name__
    return ""


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_model_without_a_bug_passes(tmp_path: Path, seed: int, scenario: str) -> None:
    SCENARIOS[scenario](tmp_path, "model", "", seed)
