"""Move ``cold:`` state records into the catalogue at startup.

Restores write manifest parts in that form, and so did log format 7. Each transaction deletes the
records that it converts, so the conversion resumes after a crash, and frees more space than it uses.
"""

import logging
from itertools import islice
from typing import Final

from sprawl.log.catalogue.manifest_records import MANIFEST_STATE, decode_manifest_state
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.store.log_store import LogStore, format_state

_log: Final = logging.getLogger("sprawl.log")
# The first transactions are small, because they cannot reuse freed pages on a full disk.
_PARTS_MIN: Final = 256
_PARTS_MAX: Final = 32_768
_LOG_INTERVAL_PARTS: Final = 100_000


def convert_manifest_states(store: LogStore, catalogue: Catalogue) -> None:
    """Convert all ``cold:`` records. Raises LogDamaged."""
    states, count, logged_count = store.state.items(MANIFEST_STATE), 0, 0
    while batch := list(islice(states, min(max(_PARTS_MIN, count // 2), _PARTS_MAX))):
        with catalogue.writing() as writer:
            decoded = ((name, *decode_manifest_state(name, value)) for name, value in batch)
            writer.put_parts(
                (name.removeprefix(MANIFEST_STATE), part, end_lsn)
                for name, end_lsn, part in decoded
            )
            writer.deletes.extend(name for name, _ in batch)
            writer.states.update(format_state())
        count += len(batch)
        if count - logged_count >= _LOG_INTERVAL_PARTS:
            logged_count = count
            _log.info("Indexing the cloud tier: %d manifest parts so far", count)
