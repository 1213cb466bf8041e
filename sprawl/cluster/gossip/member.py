"""The gossip record of a cluster member.

Records of one member are ordered by ``rank``, whatever their source and order of arrival.
"""

from typing import Annotated, Final, Literal, get_args

from msgspec import Meta, Struct

from sprawl.limits import GOSSIP_INCARNATION_MAX, GOSSIP_META_BYTES_MAX, NODE_ID_BYTES_MAX

State = Literal["alive", "suspect", "dead", "left"]
"""For the same incarnation, a later state in this list overrides an earlier one."""

NodeId = Annotated[str, Meta(pattern=rf"^[A-Za-z0-9_.:-]{{1,{NODE_ID_BYTES_MAX}}}\Z")]
Incarnation = Annotated[int, Meta(ge=0, le=GOSSIP_INCARNATION_MAX)]
type Address = tuple[Annotated[str, Meta(max_length=45)], Annotated[int, Meta(ge=1, le=65_535)]]
"""An IP address as text, and a port."""

_STATE_PRECEDENCE: Final = {state: rank for rank, state in enumerate(get_args(State))}


class Member(Struct, frozen=True, array_like=True):
    """One node's liveness state and cluster address.

    ``meta`` is opaque data set by that node. It is gossiped only while the node is alive.
    """

    node_id: NodeId
    incarnation: Incarnation
    state: State
    address: Address
    meta: Annotated[bytes, Meta(max_length=GOSSIP_META_BYTES_MAX)] = b""

    @property
    def rank(self) -> tuple[int, int]:
        """The ordering key: the record with the higher rank is newer."""
        return self.incarnation, _STATE_PRECEDENCE[self.state]

    @property
    def is_present(self) -> bool:
        """Whether the member is alive or only suspected."""
        return self.state in {"alive", "suspect"}
