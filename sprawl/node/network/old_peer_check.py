"""Stop the first start of this version, before it writes anything, if an old peer is running.

This check lets an operator return to the earlier release. It misses a peer that is down or
unreachable; ``OldPeerGuard`` keeps that one out later.
"""

import asyncio
import socket
from collections.abc import Collection
from pathlib import Path
from random import Random

from sprawl.cluster.addresses import format_address
from sprawl.cluster.alone import is_alone
from sprawl.cluster.control.commands import Member
from sprawl.cluster.control.consensus import FOLDER_NAME
from sprawl.cluster.control.stored_state import read_stored_state
from sprawl.cluster.links import Identity as LinkIdentity
from sprawl.cluster.links import LinkEvents, Links, PeerTrust
from sprawl.cluster.membership.join_protocol import VERSION, JoinRequest, load_join_response
from sprawl.cluster.membership.joining.old_peers import (
    is_finalized,
    is_old_cluster,
    old_cluster_error,
)
from sprawl.cluster.membership.joining.seed_query import SeedResult, query_seed
from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.node.data.identity import Identity
from sprawl.node.network.peer_settings import (
    accepted_secrets,
    cluster_certificates,
    cluster_secrets,
)
from sprawl.node.network.ports import Ports
from sprawl.security import KeyRing
from sprawl.settings import Settings


async def reject_old_peers(settings: Settings, ports: Ports, path: Path, stored: Identity) -> None:
    """Raise StartError if a seed or a member runs an earlier release and is not finalized."""
    state, joined = read_stored_state(path / FOLDER_NAME), load_join_response(path / FOLDER_NAME)
    members = tuple(state.members.values()) or (joined.members if joined else ())
    if is_finalized(members):
        return
    others = (format_address(m.host, m.port) for m in members if m.node_id != stored.node_id)
    me = Member(stored.node_id, ports.address, settings.bind_port, 0, stored.boot_counter)
    results = await _query(settings, ports, me, {*settings.seeds, *others})
    # Another cluster may have taken a member's address. A standalone node would join any cluster.
    cluster_id = state.cluster_id or (joined.cluster_id if joined else "")
    responses = {
        address: response
        for result in results
        for address, response in result.responses.items()
        if response.cluster_id and (response.cluster_id == cluster_id or is_alone(path))
    }
    if any(is_finalized(response.members) for response in responses.values()):
        # The local Raft state is only stale.
        return
    old = [address for address, response in responses.items() if is_old_cluster(response)]
    old += (address for result in results for address in result.incompatible)
    if old:
        # An earlier start of this version may have raised the level, and then failed.
        is_unchanged = stored.feature_level < BASE_FEATURE_LEVEL
        raise old_cluster_error(min(old), is_data_unchanged=is_unchanged)


async def _query(
    settings: Settings, ports: Ports, me: Member, seeds: Collection[str]
) -> list[SeedResult]:
    links = Links(
        LinkIdentity(me.node_id, me.boot_count, (me.host, me.port)),
        PeerTrust(
            KeyRing(accepted_secrets(cluster_secrets(settings)), settings.cluster_secret_mode),
            cluster_certificates(settings),
            settings.insecure,
            tls_mode=settings.cluster_tls_mode,
        ),
        LinkEvents(),
        spawn=lambda name, work: asyncio.create_task(work, name=name),
        rng=Random(),  # noqa: S311 # for jitter
    )
    try:
        # Without a listener, nodes that start together would wait for each other's timeouts.
        await links.start([one.dup() for one in ports.cluster if one.type == socket.SOCK_STREAM])
        request = JoinRequest(VERSION, me)
        return await asyncio.gather(*(query_seed(links, seed, request) for seed in seeds))
    finally:
        await links.stop()
