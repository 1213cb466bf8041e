"""Keep a node that lost its disk from running a second cluster beside its original one.

Such a node looks new and may bootstrap. It finds out only when a member of the original cluster,
the *caller*, dials its address or probes it as a seed.

A node without seeds has no peer to ask, and must not delay a lone start. Members therefore redial a
closed port quickly, and the node binds its cluster port first, so their connections wait in the
backlog while it starts. A new or empty node identifies those connections before it serves.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from sprawl.cluster.addresses import Address, format_address, parse_address
from sprawl.cluster.expected_member import (
    Expectation,
    expected_member_error,
    may_have_lost_disk,
    record_expectation,
)
from sprawl.cluster.links import Links
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.membership.join_protocol import (
    VERSION,
    JoinRequest,
    JoinResponse,
    query_cluster,
)
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.cluster.membership.joining.join_errors import data_loss_message
from sprawl.cluster.membership.joining.seed_query import is_only_address, query_seed
from sprawl.cluster.membership.local_node import LocalNode
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.errors import SprawlError, StartError
from sprawl.limits import GOSSIP_SEEDS_MAX

_log: Final = logging.getLogger("sprawl.cluster")

_POLL_S: Final = 0.01
# A port scanner or a health check may connect without ever sending a handshake.
_HANDSHAKE_WAIT_S: Final = 2.0
# A member that has dialed this node is queried for this long, in case it is busy or restarting.
_CALLER_WAIT_S: Final = 30.0
_CALLER_RETRY_S: Final = 0.5
_UNSAFE_SEEDS: Final = (
    "This node %s, so it can start a second cluster if it loses its data directory; "
    "before its next start, %s"
)


class SplitBrainGuard:
    """Keeps a node that lost its disk from running a second cluster beside its original one.

    When a member of the original contacts it, the node joins that cluster, or stops if it has
    already bootstrapped.
    """

    def __init__(
        self,
        node: LocalNode,
        links: Links,
        raft: RaftGroup,
        discovery: Discovery,
        *,
        spawn: Spawn,
        is_standalone: Callable[[], bool],
        describe_data: Callable[[], str],
        on_fatal: Callable[[SprawlError], None],
    ) -> None:
        self._node: Final = node
        self._links: Final = links
        self._raft: Final = raft
        self._discovery: Final = discovery
        self._spawn: Final = spawn
        self._is_standalone: Final = is_standalone
        self._describe_data: Final = describe_data
        self._foreign_callers: Final[set[Address]] = set()
        self._on_fatal: Final = on_fatal
        self._has_checked_seeds = False
        # The members that have dialed this node, until ``check_callers`` has finished.
        self._early_callers: list[Address] | None = [] if node.is_contacted else None

    async def check_callers(self) -> None:
        """Identify the connections that reached a node without seeds while it started.

        Raises StartError if one is from a cluster that expects a member here.
        """
        callers, loop = self._early_callers, asyncio.get_running_loop()
        assert callers is not None, "the node was contacted"
        start_s, quiet_count = loop.time(), 0
        # The first poll may come before the event loop has accepted the connections.
        while quiet_count < 2 and loop.time() < start_s + _CALLER_WAIT_S:
            await asyncio.sleep(_POLL_S)
            is_waiting = (
                self._links.has_incoming_handshake and loop.time() < start_s + _HANDSHAKE_WAIT_S
            )
            quiet_count = 0 if is_waiting or callers else quiet_count + 1
            if callers:
                response = await query_cluster(self._links, callers[0], self._node.member)
                if response is None or not response.cluster_id:
                    callers.append(callers.pop(0))
                    await asyncio.sleep(_CALLER_RETRY_S)
                elif node_id := self._expected_member(response):
                    raise self._record_lost_disk(Expectation(format_address(*callers[0]), node_id))
                else:
                    # A foreign cluster keeps dialing an address at which it last saw a member.
                    self._foreign_callers.add(callers.pop(0))
        self._early_callers = None

    def on_caller(self, address: Address, *, is_seed_probe: bool = False) -> None:
        """Check in the background whether this node belongs to the cluster that contacted it.

        ``address`` is that cluster's member. ``is_seed_probe`` means that it contacted this node as
        one of its seeds, not as a known member.
        """
        if (callers := self._early_callers) is not None:
            is_known = address in callers or address in self._foreign_callers
            if not is_known and len(callers) < GOSSIP_SEEDS_MAX:
                callers.append(address)
        elif self._discovery.is_running or self._is_standalone():
            self._spawn("cluster.caller", self._check(address, is_seed_probe=is_seed_probe))

    def check_seeds(self) -> None:
        """Warn once if this node has peers, but would bootstrap without them after losing its disk."""
        node = self._node
        # The processes of one host share a disk.
        if self._has_checked_seeds or node.process_group or self._raft.is_sole_member:
            return
        self._has_checked_seeds = True
        if not node.seeds:
            _log.warning(_UNSAFE_SEEDS, "has no seeds", "list the other nodes in -seeds")
        elif len(node.seeds) == 1 and node.bootstrap_expect in (None, 1):
            self._spawn("cluster.check_seed", self._check_sole_seed())

    async def _check_sole_seed(self) -> None:
        node = self._node
        if await is_only_address(parse_address(node.seeds[0]), (node.host, node.port)):
            advice = "add the other nodes to -seeds, or set -bootstrapExpect=0"
            _log.warning(_UNSAFE_SEEDS, "is its own only seed", advice)

    async def _check(self, address: Address, *, is_seed_probe: bool) -> None:
        response = await query_cluster(self._links, address, self._node.member)
        if response is None:
            # The caller will retry.
            return
        expected_id = None
        if is_seed_probe:
            if response.cluster_id in ("", self._raft.state.cluster_id):
                # The caller is stopping, or was removed from this very cluster.
                return
        elif (expected_id := self._expected_member(response)) is None:
            # The member that the caller wants has moved to another address.
            return
        caller = format_address(*address)
        expectation = Expectation(caller, expected_id or "")
        if await self._is_only_seed():
            if self._discovery.is_running:
                self._record(expectation)
                self._discovery.add_caller(caller, is_awaited=True)
            elif self._is_standalone():
                self._record(expectation)
                self._on_fatal(self._second_cluster_error(caller))
        elif expected_id is None:
            # This node is meant to run alone, or its other seeds lead it to its cluster.
            return
        elif self._discovery.is_running:
            self._discovery.add_caller(caller, is_awaited=False)
        elif self._is_standalone():
            self._on_fatal(self._record_lost_disk(expectation))

    def _record(self, expectation: Expectation) -> None:
        try:
            record_expectation(self._node.directory, expectation)
        except OSError as error:
            _log.warning("Cannot record that a cluster expects this node: %s", error)

    def _record_lost_disk(self, expectation: Expectation) -> StartError:
        """Keep later boots from serving, and return the error that stops this one."""
        self._record(expectation)
        return expected_member_error(self._node.directory, expectation, self._describe_data())

    async def _is_only_seed(self) -> bool:
        """Return True if this node has seeds and all of them currently resolve to itself."""
        if self._discovery.is_running:
            return not self._discovery.has_other_seeds
        request = JoinRequest(VERSION, self._node.member)
        for seed in self._node.seeds:
            if not (await query_seed(self._links, seed, request)).is_self:
                return False
        return bool(self._node.seeds)

    def _expected_member(self, response: JoinResponse) -> str | None:
        """Return the id of the listed member whose id or address this node has taken, if any."""
        node = self._node
        # Losing the disk also loses a generated node id, so a new node matches by address too,
        # unless its seeds point to another cluster.
        has_data = bool(self._describe_data())
        is_new = may_have_lost_disk(node.directory, node.boot_count, has_data=has_data)
        by_address = is_new and not self._discovery.has_other_seeds
        matches = (
            member.node_id
            for member in response.members
            if member.node_id == node.node_id
            or (by_address and (member.host, member.port) == (node.host, node.port))
        )
        return next(matches, None)

    def _second_cluster_error(self, caller: str) -> StartError:
        data = self._describe_data()
        advice = data_loss_message(data, caller) if data else "restart it to join the original"
        return StartError(
            f"the cluster of {caller} expects this node, which has bootstrapped a second cluster; "
            f"{advice}",
            code="cannot_join",
        )
