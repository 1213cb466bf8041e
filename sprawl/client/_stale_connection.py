"""The error for a connection that a load balancer or a NAT gateway has dropped without a reset."""

from sprawl.client.address import Address
from sprawl.errors import ConnectionFailed


class StaleConnection(ConnectionFailed):
    """A reused connection is silent, although the node responds on a new one."""

    default_code = "connection_lost"


def stale_error(address: Address) -> StaleConnection:
    """Return the error for the requests on a stale connection."""
    return StaleConnection(f"connection to {address.url} lost: only new connections get responses")
