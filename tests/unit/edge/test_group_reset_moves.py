"""``offsets:reset`` while the group's slot moves."""

from sprawl.edge.v1 import group_reset
from sprawl.limits import SLOTS_COUNT


async def test_a_shift_is_retryable_if_the_group_moves_during_it(client, slot_state, monkeypatch):
    fetch_bounds = group_reset.fetch_bounds

    async def fetch_and_move(*arguments):
        bounds = await fetch_bounds(*arguments)
        slot_state.unload(range(SLOTS_COUNT))
        return bounds

    monkeypatch.setattr(group_reset, "fetch_bounds", fetch_and_move)
    await client.put("/v1/topics/t")
    path = "/v1/consumer-groups/readers/offsets:reset"
    problem = (await client.post(path, json={"topic": "t", "shift_by": 1})).json()
    assert (problem["status"], problem["retryable"]) == (503, True)
