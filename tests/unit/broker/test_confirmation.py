"""Repeated confirmations of a change whose effects rise and fall."""

import random

import pytest

from sprawl.broker.effects.confirmation import Confirmation
from sprawl.broker.effects.model import Effect, Effects
from sprawl.errors import Conflict


def backlogs(*sizes):
    return Effects(
        Effect("delete", "subscription", f"removes {size}", f"s{number}", size)
        for number, size in enumerate(sizes)
        if size
    )


def reject(confirmation, effects):
    """Return the texts and the confirmation of the new preview."""
    with pytest.raises(Conflict) as raised:
        confirmation.check(effects)
    members = raised.value.members
    return [one["text"] for one in members["effects"]], Confirmation.decode(members["confirmation"])


def test_a_new_preview_keeps_and_states_the_confirmed_figures():
    texts, confirmation = reject(Confirmation.of(backlogs(10, 10, 10)), backlogs(12, 4, 0))
    assert texts == [
        "removes 12 (up to 16 if the number keeps growing)",
        "removes 4 (up to 10 if the number keeps growing)",
        "the other effects that you have already confirmed can still occur",
    ]
    confirmation.check(backlogs(16, 10, 10))
    for sizes in ((17, 0, 0), (0, 11, 0), (0, 0, 11), (0, 0, 0, 1)):
        reject(confirmation, backlogs(*sizes))


@pytest.mark.parametrize("seed", range(5))
def test_many_busy_consumers_cannot_hold_off_a_change(seed):
    rng = random.Random(seed)

    def current():
        return backlogs(*(rng.choice((0, rng.randint(1, 50))) for _ in range(20)))

    confirmation = Confirmation.of(current())
    for _ in range(15):
        try:
            return confirmation.check(current())
        except Conflict as error:
            confirmation = Confirmation.decode(error.members["confirmation"])
    pytest.fail("the change was rejected 15 times")
