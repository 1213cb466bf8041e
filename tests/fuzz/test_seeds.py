"""Check that all recorded seeds decode, and run a short deterministic fuzz pass."""

import tracemalloc
from collections.abc import Iterator
from random import Random

import pytest

from tests.fuzz.good import SEEDS, messages
from tests.fuzz.mutations import changed, give
from tests.fuzz.targets import TARGETS

CHANGED_COUNT = 200


@pytest.fixture(autouse=True)
def _traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize("name", TARGETS)
def test_seeds_are_accepted_and_mutations_do_not_crash(name: str) -> None:
    kept = [file.read_bytes() for file in sorted((SEEDS / name).iterdir())]
    target, rng = TARGETS[name], Random(name)
    assert all(give(target, message) for message in kept)
    for _ in range(CHANGED_COUNT):
        give(target, changed(rng.choice(kept), kept, rng))


@pytest.mark.parametrize("name", TARGETS)
def test_current_encodings_have_seed_files(name: str) -> None:
    """If this fails, record the new encoding with `python -m tests.fuzz.good`."""
    kept = {file.read_bytes() for file in (SEEDS / name).iterdir()}
    assert set(messages()[name].values()) <= kept
