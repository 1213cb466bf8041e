"""Requests and responses on the ``JOIN`` channel, the only one open to non-members.

Messages are msgpack arrays, so field order is part of the protocol. Decoding bounds every size.
The link handshake has already verified that the sender knows a cluster secret.
"""

from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from sprawl.cluster.addresses import Address
from sprawl.cluster.alone import JOIN_RESPONSE_NAME
from sprawl.cluster.control.commands import Count, Member, NodeId
from sprawl.cluster.links import Links
from sprawl.errors import LinkBroken, SprawlError
from sprawl.limits import GOSSIP_SEEDS_MAX, MEMBERS_COUNT_MAX, SETTING_BYTES_MAX

VERSION: Final = 1
QUERY_TIMEOUT_S: Final = 2.0
JOIN_TIMEOUT_S: Final = 10.0

_Version = Annotated[int, Meta(ge=VERSION, le=VERSION)]
_Seed = Annotated[str, Meta(max_length=SETTING_BYTES_MAX)]


class JoinRequest(Struct, frozen=True, array_like=True):
    """Asks a node to describe its cluster or, with ``joins``, to admit the sender.

    Attributes:
        member: The sender.
        is_volatile: The sender has no disk tier, so it may have lost its data.
        is_member: The sender is checking whether it was removed, and needs an up-to-date list.
        replaces: The sender's registered boot counter, if that boot used another disk. The sender
            asks whether it may rejoin as a new member or, with ``joins``, does so.
        is_seed_probe: The sender has a cluster and is probing one of its seeds. The response
            lists only the responder.
        is_confirmed_seed: That seed once belonged to the sender's cluster, so it is not a typo.
        lacks_authentication: The sender has no auth file, so it would serve any client.
        base_level: With ``joins``, the feature level that the sender's code assumes. 0 from
            version 0.6.0 and earlier.
    """

    version: _Version
    member: Member
    joins: bool = False
    is_volatile: bool = False
    is_member: bool = False
    replaces: Count = 0
    is_seed_probe: bool = False
    is_confirmed_seed: bool = False
    lacks_authentication: bool = False
    base_level: Count = 0


class JoinResponse(Struct, frozen=True, array_like=True):
    """Describes the responder's cluster.

    A responder without a cluster sends an empty ``cluster_id``, its own ``seeds``, itself as the
    only member, and its ``Bootstrap.seed_group`` as ``voters``.

    Attributes:
        has_records: The responder has user data, and will soon serve alone if it finds no cluster.
        may_resync: The cluster can do without the member in ``JoinRequest.replaces``.
        is_forming: The cluster still waits for its expected nodes.
        node_time_ns: The responder's node time, if it has admitted the sender.
        created_level: The feature level at which the cluster was created.
        base_level: The feature level that the code of a responder with a cluster assumes. 0 from
            version 0.6.0 and earlier.
        expected_count: With ``is_forming``, the number of nodes that the cluster waits for.
        holds_since_ns: The Unix time before which messages may lack their retention holds. 0 if
            there are none, or the member does not know that time yet.
    """

    version: _Version
    cluster_id: Annotated[str, Meta(max_length=64)] = ""
    seeds: Annotated[tuple[_Seed, ...], Meta(max_length=GOSSIP_SEEDS_MAX)] = ()
    has_records: bool = False
    members: Annotated[tuple[Member, ...], Meta(max_length=MEMBERS_COUNT_MAX)] = ()
    voters: Annotated[tuple[NodeId, ...], Meta(max_length=MEMBERS_COUNT_MAX)] = ()
    may_resync: bool = False
    is_forming: bool = False
    node_time_ns: Annotated[int, Meta(ge=0, lt=2**62)] = 0
    created_level: Count = 0
    base_level: Count = 0
    expected_count: Count = 0
    holds_since_ns: Annotated[int, Meta(ge=0, lt=2**62)] = 0

    def boot_count_of(self, node_id: str) -> int | None:
        """Return a node's registered boot counter, or None if it is not a member."""
        return next((known.boot_count for known in self.members if known.node_id == node_id), None)


_encoder: Final = msgspec.msgpack.Encoder()
_request_decoder: Final = msgspec.msgpack.Decoder(JoinRequest)
_response_decoder: Final = msgspec.msgpack.Decoder(JoinResponse)


def encode(message: JoinRequest | JoinResponse) -> bytes:
    """Encode a message as msgpack."""
    return _encoder.encode(message)


def decode_request(data: bytes) -> JoinRequest:
    """Decode a request. Raises LinkBroken if it is malformed or has another version."""
    try:
        return _request_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken("invalid or unsupported join request") from error


def decode_response(data: bytes) -> JoinResponse:
    """Decode a response. Raises LinkBroken if it is malformed or has another version."""
    try:
        return _response_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken("invalid or unsupported join response") from error


def load_join_response(raft_directory: Path) -> JoinResponse | None:
    """Return the response that admitted a node, or None if it never joined a cluster."""
    try:
        return decode_response((raft_directory / JOIN_RESPONSE_NAME).read_bytes())
    except FileNotFoundError:
        return None


async def send_request(
    links: Links, address: Address, request: JoinRequest, timeout_s: float = QUERY_TIMEOUT_S
) -> JoinResponse:
    """Send a request on a one-shot connection and return the response. Raises SprawlError."""
    return decode_response(await links.call_address(address, encode(request), timeout_s))


async def query_cluster(links: Links, address: Address, me: Member) -> JoinResponse | None:
    """Ask the node at ``address`` to describe its cluster. Return None if the request fails."""
    try:
        return await send_request(links, address, JoinRequest(VERSION, me))
    except SprawlError:
        return None
