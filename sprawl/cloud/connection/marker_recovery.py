"""Write the history marker again after a lifecycle rule has expired or archived it.

A missing marker can also mean a wrong or unmounted bucket. It is therefore written only if other
objects under the prefix prove that they are this log's.
"""

import asyncio
import logging
from typing import Final

from sprawl.cloud.fencing import generations
from sprawl.cloud.fencing.history import put_history
from sprawl.cloud.store.layout import DATA_PREFIX, HISTORY_KEY, cluster_id_of, object_name
from sprawl.cloud.store.prefix import Prefix
from sprawl.log.catalogue.segments import Catalogue

_log: Final = logging.getLogger("sprawl.log")


async def recover_marker(
    prefix: Prefix,
    catalogue: Catalogue,
    *,
    history: str,
    predecessor: str,
    level: int,
    may_write: bool,
) -> bool:
    """Return whether the marker is lost and the prefix belongs to ``history`` or ``predecessor``.

    With ``may_write``, then also write it. ``predecessor`` is the id of the log that this one has
    yet to take over from, or "".
    """
    # The marker is never empty, so b"" means that it is archived.
    if marker := await prefix.get_or_empty(HISTORY_KEY):
        return False
    is_archived = marker is not None
    latest = await generations.read_latest(prefix, ())
    if latest is not None and latest.history:
        owner, level = latest.history, max(level, latest.feature_level)
        if owner not in (history, predecessor):
            return False
    elif await _has_referenced_segment(prefix, catalogue):
        owner = predecessor or history
    else:
        return False
    cluster_id = cluster_id_of(prefix.path)
    if may_write and await put_history(
        prefix.remote, cluster_id, owner, level=level, create_only=not is_archived
    ):
        _log.warning(
            "wrote %s again under %s: it was %s, so check the bucket's lifecycle rules",
            HISTORY_KEY,
            prefix,
            "archived" if is_archived else "missing",
        )
    return True


async def _has_referenced_segment(prefix: Prefix, catalogue: Catalogue) -> bool:
    stored = {object_name(info.key).partition("-")[0] for info in await prefix.page(DATA_PREFIX)}
    return bool(stored and stored & await asyncio.to_thread(catalogue.build_names))
