"""The identity and lifecycle state of the local node."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from sprawl.cluster.control.commands import Member
from sprawl.cluster.membership.interfaces import BootHistory


class LocalNode(msgspec.Struct, frozen=True, kw_only=True):
    """This node's identity, addresses and seeds.

    ``host`` is the advertised IP address, never a host name. ``cluster_id`` and ``broker_ids`` are
    used only if this node bootstraps a cluster. ``is_contacted`` means that a connection reached
    the cluster port of a new node without seeds, before that node began to serve.
    ``bootstrap_expect`` is None if the setting is unset. With a ``bootstrap_error``, the node may
    join or resume a cluster, but not create an empty one.
    """

    directory: Path
    node_id: str
    boot_count: int
    cluster_id: str
    host: str
    port: int
    http_port: int
    boots: BootHistory
    seeds: tuple[str, ...] = ()
    is_contacted: bool = False
    bootstrap_expect: int | None = None
    zone: str = ""
    host_label: str = ""
    process_group: str = ""
    spreads_leaders: bool = True
    broker_ids: dict[str, int] = {}
    has_authentication: bool = False
    bootstrap_error: str = ""

    @property
    def raft_directory(self) -> Path:
        """The directory of the Raft journal and the membership marker files."""
        return self.directory / "raft"

    @property
    def member(self) -> Member:
        """The member record that this node announces."""
        return Member(
            self.node_id,
            self.host,
            self.port,
            self.http_port,
            self.boot_count,
            feature_level=self.boots.feature_level,
            zone=self.zone,
            host_label=self.host_label,
            process_group=self.process_group,
        )


@dataclass(slots=True)
class Lifecycle:
    """Whether the node takes part in a cluster now, and whether it has since the process started.

    Only ``Cluster`` changes this state.
    """

    is_serving: bool = False
    has_served: asyncio.Event = field(default_factory=asyncio.Event)
