"""The effects of a change: failures, the time limit and the length of the list."""

import asyncio

import pytest

from sprawl.broker.effects import model
from sprawl.broker.effects.model import EFFECTS_LISTED_MAX, Effect, Effects
from sprawl.errors import Unavailable


@pytest.mark.parametrize("error", [Unavailable("no leader"), KeyError("a bug")])
async def test_a_failure_is_an_unknown_effect(error):
    effects = Effects()
    for _ in range(2):
        async with effects.computing("schedule", "schedules"):
            raise error
    assert list(effects) == [Effect("unknown", "schedule", "the effect on schedules is unknown")]


async def test_all_steps_share_one_deadline(monkeypatch):
    monkeypatch.setattr(model, "TIMEOUT_S", 0.01)
    effects = Effects()
    for subject in ("a", "b"):
        async with effects.computing("topic", subject):
            await asyncio.Event().wait()
        monkeypatch.setattr(model, "TIMEOUT_S", 3600)
    assert [one.kind for one in effects] == ["unknown", "unknown"]


def test_a_long_list_counts_what_it_omits():
    effects = Effects(Effect("stop", "schedule", str(n)) for n in range(EFFECTS_LISTED_MAX + 7))
    assert effects.texts[EFFECTS_LISTED_MAX:] == ["effects not listed: 7"]
