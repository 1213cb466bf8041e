"""Preview the removal of a member and the acceptance of data loss.

A node before 0.6.0 has no dry run for them, so the effects are then computed from its slot table.
"""

from collections.abc import Iterable

import msgspec

from sprawl.cli.ctl.common.previews import OLDER_NODE_EFFECTS, preview
from sprawl.cli.ctl.common.responses import list_field, read
from sprawl.client import Client
from sprawl.client.effects import Effect
from sprawl.errors import NotFound


class _SlotRange(msgspec.Struct, frozen=True):
    """Slots ``[start, end)`` with the same replicas. ``isr`` lists the in-sync replicas."""

    start: int
    end: int
    leader: str | None
    replicas: tuple[str, ...]
    isr: tuple[str, ...]


class _Slots(msgspec.Struct, frozen=True):
    slots: list[_SlotRange]


async def preview_removal(
    client: Client, path: str, node_id: str, *, is_forced: bool
) -> list[Effect]:
    """Return the effects of the request that removes a member. Raises NotFound."""
    if (effects := await preview(client, "POST", path)) != OLDER_NODE_EFFECTS:
        return effects
    # Imported late, because only an older node needs the server's code.
    from sprawl.broker.effects.cluster import preview_member_removal
    from sprawl.cluster.view import SlotView

    members = list_field(await client.get("/v1/cluster"), "members")
    if all(member.get("node_id") != node_id for member in members):
        raise NotFound(f"{node_id} is not a member", code="member_not_found")
    slots = (
        SlotView(one.leader, 0, one.replicas, one.isr)
        for one in await _fetch_slots(client)
        for _ in range(one.start, one.end)
    )
    return _client_effects(preview_member_removal(node_id, slots, is_forced=is_forced))


async def preview_loss(client: Client, path: str) -> list[Effect]:
    """Return the effects of the request that accepts data loss."""
    if (effects := await preview(client, "POST", path)) != OLDER_NODE_EFFECTS:
        return effects
    from sprawl.broker.effects.cluster import preview_data_loss

    count = sum(one.end - one.start for one in await _fetch_slots(client) if one.leader is None)
    return _client_effects(preview_data_loss(count))


async def _fetch_slots(client: Client) -> list[_SlotRange]:
    return read(await client.get("/v1/slots"), _Slots).slots


def _client_effects(effects: Iterable[msgspec.Struct]) -> list[Effect]:
    return [Effect(**msgspec.structs.asdict(one)) for one in effects]
