"""Keep a node that lost its disk from running a second cluster beside its original one.

Such a node looks new and may bootstrap. It finds out only when a member of the original cluster,
the *caller*, dials its address or probes it as a seed.
"""

from collections.abc import Callable
from typing import Final

from sprawl.cluster.addresses import Address, format_address, parse_address
from sprawl.cluster.links import Links
from sprawl.cluster.membership.interfaces import Spawn
from sprawl.cluster.membership.join_protocol import (
    VERSION,
    JoinRequest,
    JoinResponse,
    query_cluster,
    send_request,
)
from sprawl.cluster.membership.joining.discovery import CALLER_NAME, Discovery
from sprawl.cluster.membership.joining.join_errors import data_loss_message
from sprawl.cluster.membership.local_node import LocalNode
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.errors import SprawlError, StartError
from sprawl.model import start_of

# Marker file: another cluster expects a member at this address, so later boots must exit too.
_EXPECTED_NAME: Final = "missed"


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
        self._on_fatal: Final = on_fatal

    def on_caller(self, address: Address, *, is_seed_probe: bool = False) -> None:
        """Check in the background whether this node belongs to the cluster that contacted it.

        ``address`` is that cluster's member. ``is_seed_probe`` means that it contacted this node as
        one of its seeds, not as a known member.
        """
        if self._discovery.is_running or self._is_standalone():
            self._spawn("cluster.caller", self._check(address, is_seed_probe=is_seed_probe))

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
        if await self._is_only_seed():
            if self._discovery.is_running:
                self._discovery.add_caller(caller, is_awaited=True)
            elif self._is_standalone():
                (self._node.raft_directory / CALLER_NAME).write_text(caller)
                self._on_fatal(self._second_cluster_error(caller))
        elif expected_id is None:
            # This node is meant to run alone, or its other seeds lead it to its cluster.
            return
        elif self._discovery.is_running:
            self._discovery.add_caller(caller, is_awaited=False)
        elif self._is_standalone():
            error = self._lost_disk_error(expected_id, caller)
            (self._node.raft_directory / _EXPECTED_NAME).touch()
            self._on_fatal(error)

    async def _is_only_seed(self) -> bool:
        """Return True if this node has seeds and all of them currently resolve to itself."""
        if self._discovery.is_running:
            return not self._discovery.has_other_seeds
        request = JoinRequest(VERSION, self._node.member)
        for seed in self._node.seeds:
            try:
                await send_request(self._links, parse_address(seed), request)
            except SprawlError as error:
                if error.members.get("reason") == "self":
                    continue
            return False
        return bool(self._node.seeds)

    def _expected_member(self, response: JoinResponse) -> str | None:
        """Return the id of the listed member whose id or address this node has taken, if any."""
        node = self._node
        # Losing the disk also loses a generated node id, so a new node matches by address too,
        # unless its seeds point to another cluster.
        is_new = start_of(node.boot_count) == 1 or (node.raft_directory / _EXPECTED_NAME).exists()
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

    def _lost_disk_error(self, node_id: str, caller: str) -> StartError:
        detail = (
            f"the cluster of {caller} expects node {node_id} here, but this node started without "
            "its disk. Start it with that disk or, if the disk is lost, run sprawlctl cluster "
            f"remove {node_id}, and start it with an empty -diskStoragePath and -seeds={caller}"
        )
        if data := self._describe_data():
            flag = "-nodeId" if node_id == self._node.node_id else "-bindPort"
            detail += f". With another {flag} it runs standalone and keeps its {data}"
        return StartError(detail, code="cannot_join")
