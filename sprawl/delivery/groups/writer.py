"""Append the records of consumer groups, and track which groups have changed."""

from collections.abc import Iterable, Sequence
from typing import Final

from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.state.records import Records


class GroupWriter:
    """The one path by which the tables of groups write."""

    def __init__(self, records: Records) -> None:
        self.records: Final = records
        self.changes_count = 0
        """Increases whenever records are written or loaded."""
        self.changed_names: dict[str, None] = {}
        """The groups that were written, unloaded or loaded with members."""
        self.used_slots: Final[set[int]] = set()
        """The slots that have contained a group or an offset."""

    def write(self, name: str, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Atomically append records to a group's slot."""
        slot = slot_of_group(name)
        self.records.write_all(slot, records)
        self.mark_changed(name, slot)

    def mark_changed(self, name: str, slot: int) -> None:
        """Note that records of a group were appended."""
        self.changed_names[name] = None
        self.changes_count += 1
        self.used_slots.add(slot)

    def take_changed_names(self) -> Iterable[str]:
        """Return and clear ``changed_names``."""
        names, self.changed_names = self.changed_names, {}
        return names
