"""What a log learns of the cloud by records of ``$sys.manifest`` that another node appended.

In: the block of a window that was just sealed, so that all of it is committed. Out: the states that the
leader has put since it recorded them, with the positions of this log. Invariant: what this node knows
already is not learned again. Runs on pool threads. Source: docs/design/cloud.md, Several nodes.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from sprawl.log.catalogue import (
    Catalogue,
    Learned,
    Place,
    lost_states,
    manifest_records,
    removed_pieces,
    window_ends,
)
from sprawl.log.checkpoint import cut_sequence
from sprawl.log.store import Item, LogStore
from sprawl.log.windows import Window, newest_in, newest_sequences

_SLOTS: Final = 2
_SNAPSHOT: Final = 4
# Where a key of the index names its section.
_SECTION_AT: Final = 8


def learn(
    store: LogStore,
    catalogue: Catalogue,
    windows: Sequence[Window],
    sealed: Window,
    items: Sequence[Item],
) -> Learned | None:
    """What the newest window says; ``windows`` are those before it, ``items`` its block. None: nothing new.

    Raises IndexDamaged where the index of one before it does not hold.
    """
    values = [bytes(value) for key, value in items if key[_SECTION_AT] == _SNAPSHOT]
    records = [record for value in values for record in manifest_records(value)]
    removed = catalogue.removed(name for value in values for name in removed_pieces(value))

    def newest() -> Iterator[tuple[int, Mapping[int, int]]]:
        for window in windows:
            yield window.end_lsn, newest_sequences(store, window)
        own = (bytes(value) for key, value in items if key[_SECTION_AT] == _SLOTS)
        yield sealed.end_lsn, newest_in(own)

    def ends(places: Collection[Place]) -> dict[Place, int]:
        return window_ends(places, partial(cut_sequence, store), newest())

    states = lost_states(records, catalogue, ends)
    return Learned(states, removed) if states or removed else None
