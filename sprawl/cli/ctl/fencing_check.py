"""The ``doctor`` check for an object store without conditional writes."""

from msgspec import Struct

from sprawl.cli.ctl.responses import read
from sprawl.client import Client
from sprawl.errors import SprawlError


class _Tier(Struct):
    warning: str | None = None


class _Tiers(Struct):
    tiers: tuple[_Tier, ...] = ()


async def fencing_warning(client: Client) -> str:
    """Return the node's warning that bucket fencing is not atomic, or an empty string."""
    try:
        tiers = read(await client.get("/v1/tiers"), _Tiers).tiers
    except SprawlError:
        # The check of /store reports a node that does not describe its tiers.
        return ""
    return next((tier.warning for tier in tiers if tier.warning), "")
