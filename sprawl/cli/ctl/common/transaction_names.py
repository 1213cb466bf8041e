"""Name the transactions that a node reports by producer id. Only their coordinators know the names."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from sprawl.cli.ctl.common.responses import list_field
from sprawl.client import Client
from sprawl.errors import SprawlError

_PRODUCER: Final = re.compile(r"the transaction of producer (\d+)")


async def with_transaction_names(client: Client, texts: Sequence[str]) -> list[str]:
    """Replace the producer ids in ``texts`` with the transactional ids that the caller may list."""
    names = {}
    if any(map(_PRODUCER.search, texts)):
        with suppress(SprawlError):
            listed = list_field(await client.get("/v1/transactions"), "transactions")
            names = {one["producer_id"]: f"transaction {one['id']!r}" for one in listed}
    return [_PRODUCER.sub(lambda found: names.get(found[1], found[0]), text) for text in texts]
