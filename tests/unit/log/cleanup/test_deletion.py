"""Obsolete windows are deleted together, and a crash at any point loses nothing."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from sprawl.log.store.environment import Environment, Transaction
from tests.support.storage.local import Storage, directory

__all__ = ["directory"]  # fixture


async def _with_obsolete_windows(directory: Path, count: int) -> Storage:
    """Create a log whose ``count`` oldest windows are obsolete. Each also changes a topic."""
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("busy", {"retention": {"count": 1}})
    for number in range(count + 1):
        if number < count:
            storage.engine.topics.put("empty", {"retention": {"count": 100 + number}})
        await storage.publish("busy", 10 if number < count else 1)
        await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) == count + 1
    return storage


@pytest.mark.medium
async def test_a_crash_while_deleting_several_windows_loses_nothing(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = await _with_obsolete_windows(directory, 8)
    copies: list[Path] = []
    writing = Environment.writing

    @contextmanager
    def copying(environment: Environment, *arguments: Any) -> Iterator[Transaction]:
        with writing(environment, *arguments) as txn:
            yield txn
        copies.append(shutil.copytree(directory, tmp_path / f"crash-{len(copies)}"))

    with monkeypatch.context() as patched:
        patched.setattr(Environment, "writing", copying)
        patched.setattr("sprawl.log.store.log_store.LOG_DELETES_MAX", 24)
        assert await storage.tier.maintenance.step() == 8
    # Deleting the windows one by one takes at least two transactions each.
    assert 4 <= len(copies) <= 8
    expected = await storage.messages("busy")
    assert [offset for offset, _ in expected["busy"]] == [80]
    empty_topic = storage.engine.topics.get("empty")
    assert await storage.tier.stop()
    for copy in copies:
        for boot in (2, 3):
            again = Storage(copy, boot, now_ns=storage.now_ns)
            again.open()
            await again.tier.maintain()
            assert len(again.tier.windows.all) == 1
            assert await again.messages("busy") == expected
            assert again.engine.topics.get("empty") == empty_topic
            await again.assert_intact()
            assert await again.tier.stop()
        shutil.rmtree(copy)


async def test_cleaning_waits_while_deletion_is_about_to_reach_a_window(directory: Path) -> None:
    storage = await _with_obsolete_windows(directory, 2)
    await storage.publish("busy", 10)
    await storage.tier.evict_memory()
    maintenance = storage.tier.maintenance
    assert await maintenance.step() == 3
    assert maintenance.cleaner.cleaned_windows == 0
    # Deletion has stopped at the last message, so the next round cleans its window.
    assert await maintenance.step() == 0
    assert maintenance.cleaner.cleaned_windows == 1
    assert await storage.tier.stop()
