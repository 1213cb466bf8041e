"""The base class of operations, and the types that all subjects share."""

from typing import Annotated

from msgspec import Meta, Struct

from sprawl.limits import FORWARD_SLACK_S
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, Wire
from sprawl.security.principal import Principal

PartitionNumber = Annotated[int, Meta(ge=0)]


class Caller(Struct, array_like=True, frozen=True):
    """The client for which an operation runs. ``principal`` is None if authentication is off."""

    principal: Principal | None
    address: str


class Operation[Result](PeerRequest[Result], frozen=True):
    """A request that has a row in the operation table, which says how it is run.

    Peers can send it if it has a tag. With a ``wire`` of its own, it is sent without its caller.
    """

    # A read may need the cloud tier.
    wire = Wire(Channel.OPERATIONS, 30 + FORWARD_SLACK_S)
