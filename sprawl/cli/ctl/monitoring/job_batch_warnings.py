"""Find the job batches that wait for an operator, for ``sprawlctl doctor``."""

from typing import Final

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.client import Client

_NAMES_MAX: Final = 10


async def describe_held_job_batches(client: Client) -> str:
    """Name the job batches that cannot continue and the first one's cause, or return an empty string."""
    batches, ids = client.job_batches(), []
    for state in ("held", "publishing"):
        async for one in batches.list(state=state):
            if state == "held" or one.error:
                ids.append(one.id)
            if len(ids) > _NAMES_MAX:
                break
    if not ids:
        return ""
    more = " and more" if len(ids) > _NAMES_MAX else ""
    others = f" (also {', '.join(ids[1:_NAMES_MAX])}{more})" if ids[1:] else ""
    reason = (await batches.get(ids[0])).reason
    return escape_line(f"job batch {ids[0]}{others} cannot continue: {reason}")
