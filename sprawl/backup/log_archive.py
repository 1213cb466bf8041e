"""Load the log files of a backup into a new store.

The files hold state records and log entries, but no index and nothing of how a node stores
payloads. Each file of entries becomes one window. See docs/design/formats.md.
"""

from itertools import batched
from pathlib import Path
from typing import Final

from sprawl._native import EntryMerger, build_window
from sprawl.backup.archive import (
    ENTRIES_PREFIX,
    INCREMENTAL_FORMAT,
    Manifest,
)
from sprawl.backup.feature_level import CREATED_LEVEL_STATE, LEVEL_STATE
from sprawl.backup.producer_fencing import fence_producers
from sprawl.backup.state_files import read_states
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import ObjectDamaged
from sprawl.limits import STATES_PUT_MAX
from sprawl.log.checkpoint.records import last_deleted_sequences
from sprawl.log.checkpoint.transactions import (
    TRANSACTION_STATE,
    advanced_states,
    states_aborting_open,
)
from sprawl.log.store.index_store import Section, section_values
from sprawl.log.store.log_store import LogStore

CONSISTENT_CUT_STATE: Final = b"consistent-cut"
"""Marks a backup during whose cut no transaction committed. A restore deletes it."""


def load_log(backup: Path, manifest: Manifest, store: LogStore, progress: Progress) -> bool:
    """Fill an empty store from a verified backup. Raises ObjectDamaged or LogDamaged.

    Return False if the backup may contain only a part of a committed transaction.
    """
    states = (record for name in manifest.state_files for record in read_states(backup / name))
    for page in map(dict, batched(states, STATES_PUT_MAX, strict=False)):
        store.environment.grow_map_if_needed()
        store.state.put(page)
    store.state.put({}, [LEVEL_STATE, CREATED_LEVEL_STATE])
    progress.advance(sum(manifest.files[name].size_bytes for name in manifest.state_files))
    lsn = store.start_lsn()
    merger = EntryMerger({slot: last for slot, last, _ in last_deleted_sequences(store.state)})
    for name in manifest.entry_files:
        if int(name.removeprefix(ENTRIES_PREFIX)) != lsn:
            break
        data = (backup / name).read_bytes()
        if manifest.format >= INCREMENTAL_FORMAT:
            # A reused file has the slot sequences of the backup that wrote it.
            data = merger.renumber(data)
        _, index = build_window(lsn, [data], True)
        store.environment.grow_map_if_needed()
        store.payloads.append(lsn, [data])
        transactions = advanced_states(store.state, section_values(index, Section.TRANSACTIONS))
        store.put_index(index, state=transactions)
        lsn += len(data)
        progress.advance(len(data))
    if lsn != manifest.end_lsn:
        raise ObjectDamaged(f"backup {backup} is corrupt: no file has log position {lsn}")
    is_consistent = store.state.get(CONSISTENT_CUT_STATE) is not None
    store.state.put(states_aborting_open(store.state), [CONSISTENT_CUT_STATE])
    fence_producers(store)
    return is_consistent or not any(store.state.names(TRANSACTION_STATE))
