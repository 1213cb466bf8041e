"""The tables of tiers and shards match the test files and the nightly workflow."""

import re

import pytest

from tests import tiers
from tests.shards import SHARDS, files_of
from tests.tiers import is_in_part

FILES = sorted(tiers.TESTS.rglob("test_*.py"))


def test_every_pattern_matches_a_file():
    patterns = [*tiers.SHORT, *tiers.MEDIUM, *(one for some in SHARDS.values() for one in some)]
    assert [one for one in patterns if not any(tiers.matches(path, [one]) for path in FILES)] == []


@pytest.mark.medium
def test_every_file_is_in_one_shard_or_has_its_own_make_target():
    sharded = [path for name in SHARDS for path in files_of(name)]
    others = [path for path in FILES if tiers.matches(path, ["kubernetes/*", "containers/*"])]
    assert sorted(sharded + others) == FILES


def test_the_nightly_workflow_runs_every_shard():
    workflow = (tiers.TESTS.parent / ".github/workflows/nightly.yml").read_text()
    assert re.findall(r"- test-long SHARD=(\S+)", workflow) == list(SHARDS)


def test_an_unknown_tier_is_rejected(monkeypatch):
    monkeypatch.setenv("SPRAWL_TESTS", "short, medium")
    assert tiers.selected_tiers() == {"short", "medium"}
    monkeypatch.setenv("SPRAWL_TESTS", "quick")
    with pytest.raises(pytest.UsageError, match="'quick'"):
        tiers.selected_tiers()


def test_each_test_is_in_exactly_one_part(monkeypatch):
    names, selected = [f"test_{number}" for number in range(30)], []
    for part in ("1/3", "2/3", "3/3"):
        monkeypatch.setenv("SPRAWL_TESTS_PART", part)
        selected += filter(is_in_part, names)
    assert sorted(selected) == sorted(names)
