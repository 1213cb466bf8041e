"""Store the schedules of the slots that this node serves.

A schedule is in the slot of its name, like a subscription. Its definition and its progress are
separate records, so that an occurrence does not rewrite the payload. Callers must wait for the log to
be durable before they rely on a change.
"""

import asyncio
import secrets
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

import xxhash
from msgspec import Struct, json
from msgspec.structs import replace

from sprawl.delivery.schedules.config import ScheduleConfig, ScheduleProgress
from sprawl.delivery.schedules.recurrence import occurrence_after, resumed_progress
from sprawl.delivery.state.decoding import DECODE_ERRORS, log_invalid_record
from sprawl.delivery.state.records import Records, slot_of_subscription
from sprawl.limits import SCHEDULES_MAX
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import FairShare, Owner, owner_of
from sprawl.security.principal import ClaimValues
from sprawl.util.decoding import prepared

_DEFINITION_KEY_PREFIX: Final = kind_code("SCHEDULE")
_PROGRESS_KEY_PREFIX: Final = kind_code("SCHEDULE_PROGRESS")
# No credential can have such a name, so no release finds any rights for it.
_REVOKED_PREFIX: Final = "$revoked:"


class ScheduleDefinition(Struct, frozen=True, omit_defaults=True):
    """The value of a definition record.

    ``secret`` stays the same when the schedule is replaced. ``author`` names the credential whose
    rights it has, and is empty if authentication was off. The JWT fields are from its principal.
    For a token of the auth file, ``jwt_claims`` has the id of its line instead.
    """

    name: str
    secret: bytes
    author: str
    config: ScheduleConfig
    jwt_conditions: tuple[str, ...] | None = None
    jwt_claims: ClaimValues = ()
    is_paused: bool = False

    @property
    def owner(self) -> Owner:
        """The credential or topic that the schedule counts against."""
        return owner_of(self.author, self.config.topic)

    @property
    def author_name(self) -> str:
        """The author's name, even if it has been revoked."""
        return self.author.removeprefix(_REVOKED_PREFIX)

    @property
    def is_revoked(self) -> bool:
        """Whether the schedule is stopped until it is written again."""
        return self.author.startswith(_REVOKED_PREFIX)


@dataclass(eq=False, slots=True)
class Schedule:
    """A loaded schedule. ``is_resolved`` and ``error`` are not stored.

    ``is_resolved`` is clear while the next occurrence may already be in its topic, which includes the
    time just after loading. ``error`` says why the last publish failed.
    """

    definition: ScheduleDefinition
    slot: int
    progress: ScheduleProgress
    is_resolved: asyncio.Event
    error: str | None = None


class ScheduleTable:
    """The loaded schedules. ``on_change`` gets the name of each that is added, replaced or removed."""

    kinds: Final = ("SCHEDULE", "SCHEDULE_PROGRESS")

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self.by_name: Final[dict[str, Schedule]] = {}
        self.shares: Final = FairShare(SCHEDULES_MAX, "schedules")
        self.on_change: Callable[[str], None] = lambda _: None

    def load(self, _slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's schedules."""
        for key, value in found.items():
            if key[:1] != _DEFINITION_KEY_PREFIX:
                continue
            # A crash between the two records of a deletion leaves only the definition.
            if (stored_progress := found.get(_PROGRESS_KEY_PREFIX + key[1:])) is None:
                continue
            try:
                definition = json.decode(value, type=prepared(ScheduleDefinition))
                progress = json.decode(stored_progress, type=prepared(ScheduleProgress))
            except DECODE_ERRORS as error:
                log_invalid_record("schedule", key, str(error))
            else:
                self._add(definition, progress)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the schedules of slots that moved to another node."""
        for name in [name for name, one in self.by_name.items() if one.slot in slots]:
            self._remove(name)

    def usage(self) -> Usage:
        """Return the usage of ``SCHEDULES_MAX``."""
        return self.shares.usage(len(self.by_name))

    def put(
        self,
        name: str,
        config: ScheduleConfig,
        author: str,
        now_s: int,
        jwt_conditions: tuple[str, ...] | None = None,
        jwt_claims: ClaimValues = (),
    ) -> Schedule:
        """Create or replace a schedule. It keeps its next occurrence unless its times change.

        A paused schedule stays paused. Raises RateLimited at the limit on schedules.
        """
        if (known := self.by_name.get(name)) is None:
            self.shares.require(owner_of(author, config.topic), len(self.by_name))
            definition = ScheduleDefinition(
                name, secrets.token_bytes(16), author, config, jwt_conditions, jwt_claims
            )
            progress = ScheduleProgress(occurrence_after(config, now_s))
        else:
            definition = replace(
                known.definition,
                author=author,
                config=config,
                jwt_conditions=jwt_conditions,
                jwt_claims=jwt_claims,
            )
            progress = known.progress
            if definition == known.definition:
                return known
            if not config.has_same_times(known.definition.config):
                progress = replace(progress, next_s=occurrence_after(config, now_s))
        self._write(name, json.encode(definition), json.encode(progress))
        schedule = self._add(definition, progress)
        if known is None or progress != known.progress:
            schedule.is_resolved.set()
        return schedule

    def set_paused(self, schedule: Schedule, is_paused: bool, now_s: int) -> Schedule:
        """Pause a schedule, or resume it with its first occurrence after ``now_s``."""
        if schedule.definition.is_paused == is_paused:
            return schedule
        definition, progress = replace(schedule.definition, is_paused=is_paused), schedule.progress
        if not is_paused:
            progress = resumed_progress(definition.config, progress, now_s)
        self._write(definition.name, json.encode(definition), json.encode(progress))
        return self._add(definition, progress)

    def revoke_author(self, schedule: Schedule) -> None:
        """Keep a schedule from getting the rights of a later credential with its author's name."""
        old = schedule.definition
        self._redefine(schedule, replace(old, author=_REVOKED_PREFIX + old.author))

    def identify_author(self, schedule: Schedule, claims: ClaimValues) -> None:
        """Store the claims that tell a schedule's author from later users with its name."""
        self._redefine(schedule, replace(schedule.definition, jwt_claims=claims))

    def _redefine(self, schedule: Schedule, definition: ScheduleDefinition) -> None:
        self._write(definition.name, json.encode(definition), json.encode(schedule.progress))
        self._add(definition, schedule.progress)

    def advance(self, schedule: Schedule, progress: ScheduleProgress) -> None:
        """Store the progress of a schedule that is still loaded."""
        key = _PROGRESS_KEY_PREFIX + _name_hash(schedule.definition.name)
        self._records.write(schedule.slot, key, json.encode(progress))
        schedule.progress = progress
        schedule.is_resolved.set()

    def delete(self, name: str) -> None:
        """Delete a loaded schedule."""
        self._write(name, None, None)
        self._remove(name)

    def _remove(self, name: str) -> None:
        removed = self.by_name.pop(name)
        removed.is_resolved.set()
        self.shares.add(removed.definition.owner, -1)
        self.on_change(name)

    def _add(self, definition: ScheduleDefinition, progress: ScheduleProgress) -> Schedule:
        name = definition.name
        if (replaced := self.by_name.get(name)) is not None:
            self.shares.add(replaced.definition.owner, -1)
        self.shares.add(definition.owner)
        is_resolved = asyncio.Event() if replaced is None else replaced.is_resolved
        schedule = Schedule(definition, slot_of_subscription(name), progress, is_resolved)
        self.by_name[name] = schedule
        self.on_change(name)
        return schedule

    def _write(self, name: str, definition: bytes | None, progress: bytes | None) -> None:
        digest = _name_hash(name)
        records = [
            (_PROGRESS_KEY_PREFIX + digest, progress),
            (_DEFINITION_KEY_PREFIX + digest, definition),
        ]
        self._records.write_all(slot_of_subscription(name), records)


def _name_hash(name: str) -> bytes:
    return xxhash.xxh3_128_digest(name.encode())
