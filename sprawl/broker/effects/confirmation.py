"""Hold a change to the preview that its caller has confirmed.

A dry run returns a ``Confirmation``, which the caller sends back with the change. The node computes
the effects again and compares them with it, so it stores nothing in between. A confirmation has
only what the caller may see. It needs no signature, because the caller could also omit it.
"""

from base64 import b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b
from typing import Annotated, Final, Self

from msgspec import Meta, Struct, msgpack, to_builtins
from msgspec.structs import replace

from sprawl.broker.effects.model import EFFECTS_LISTED_MAX, Effect, Effects
from sprawl.broker.operations.requests.previews import END
from sprawl.delivery.subscriptions.positions import PartitionOffsets
from sprawl.errors import Conflict, Unavailable, invalid_parameter
from sprawl.rpc.request import DECODE_ERRORS
from sprawl.util.decoding import prepared

_Unsigned = Annotated[int, Meta(ge=0, le=END)]

# More offsets would not fit into the request line that a proxy accepts.
_OFFSETS_MAX: Final = 256
_HEADROOM_FACTOR: Final = 2
"""After a rejection, a figure may grow by this multiple of its growth since the first preview."""
_NAMED_RESOURCES: Final = frozenset({"schedule", "subscription", "webhook", "transaction", "user"})


class _Figure(Struct, array_like=True, frozen=True):
    """The size of one kind of effect in the first preview, and the most that the user has accepted."""

    first: _Unsigned = 0
    allowed: _Unsigned = 0


class Confirmation(Struct, array_like=True, frozen=True):
    """The effects that a preview has reported.

    Attributes:
        subject: A digest of ``Effects.subject``.
        figures: The listed effects, by the result of ``_key``.
        offsets: The offsets that bound the change, or None if it has none or too many.
        unlisted_count: The number of effects that did not fit into the preview.
        spare_count: The number of further named resources that the change may stop.
    """

    subject: bytes
    figures: dict[bytes, _Figure]
    offsets: PartitionOffsets | None = None
    unlisted_count: _Unsigned = 0
    spare_count: _Unsigned = 0

    @classmethod
    def of(cls, effects: Effects) -> Self:
        """Return the confirmation that accepts exactly these effects."""
        sizes = _sum_sizes(effects.checked)
        listed = dict.fromkeys(map(_key, effects.checked[:EFFECTS_LISTED_MAX]))
        offsets = effects.offsets
        return cls(
            _digest(effects.subject),
            {key: _Figure(sizes[key], sizes[key]) for key in listed},
            offsets if offsets is not None and len(offsets) <= _OFFSETS_MAX else None,
            len(sizes) - len(listed),
        )

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse the result of ``encode``. Raises InvalidRequest."""
        try:
            data = b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
            return msgpack.decode(data, type=prepared(cls))
        except (ValueError, *DECODE_ERRORS) as error:
            detail = f"confirm {text[:32]!r} is not the confirmation of a dry run"
            raise invalid_parameter(detail) from error

    def encode(self) -> str:
        """Return a text that needs no escaping in a URL."""
        return urlsafe_b64encode(msgpack.encode(self)).decode().rstrip("=")

    def check(self, effects: Effects) -> None:
        """Raise Conflict with a new preview, unless this one covers the current effects."""
        if self.subject != _digest(effects.subject):
            reason = "its subject was deleted, recreated or replaced since the preview"
            raise _outdated_error(reason, effects, Confirmation.of(effects))
        if not self._covers(effects):
            reason = "its effects have grown since the preview"
            raise _outdated_error(reason, *self._with_headroom(effects))

    def allowed_size(self, subject: object, effect: Effect) -> int:
        """Return the number of messages that was confirmed for an effect like this one."""
        is_same = self.subject == _digest(subject)
        return self.figures.get(_key(effect), _Figure()).allowed if is_same else 0

    def _covers(self, effects: Effects) -> bool:
        sizes = _sum_sizes(effects.checked)
        if any(sizes[key] > figure.allowed for key, figure in self.figures.items()):
            return False
        spared_count = min(len(self._added_resources(effects)), self.spare_count)
        return len(sizes.keys() - self.figures.keys()) - spared_count <= self.unlisted_count

    def _added_resources(self, effects: Effects) -> set[bytes]:
        named = (one for one in effects.checked if _stops_resource(one) and one.name is not None)
        return set(map(_key, named)) - self.figures.keys()

    def _with_headroom(self, effects: Effects) -> tuple[list[Effect], Confirmation]:
        """Return a preview that states room for growth, so that a change of a busy topic can pass.

        It also allows what this confirmation does. Otherwise, backlogs that rise and fall would take
        turns at exceeding their latest figures.
        """
        exact, shown = Confirmation.of(effects), list(effects)
        figures = dict(exact.figures)
        counted = {_key(one): one for one in effects.checked if one.messages is not None}
        for key, effect in counted.items():
            if key not in figures:
                continue
            size, earlier = figures[key].allowed, self.figures.get(key, _Figure())
            allowed = max(size + _HEADROOM_FACTOR * max(size - earlier.first, 0), earlier.allowed)
            figures[key] = _Figure(earlier.first, allowed)
            if allowed == size:
                continue
            most = (effect.messages or 0) + allowed - size
            text = f"{effect.text} (up to {most} if the number keeps growing)"
            if effect not in shown:
                shown.append(effect)
            shown[shown.index(effect)] = replace(effect, text=text, messages=most)
        sizes = _sum_sizes(effects.checked)
        absent = [
            key
            for key, figure in self.figures.items()
            if key not in counted and sizes[key] < figure.allowed
        ]
        if absent := absent[: EFFECTS_LISTED_MAX - len(figures)]:
            figures |= {key: self.figures[key] for key in absent}
            text = "the other effects that you have already confirmed can still occur"
            shown.append(Effect("unknown", "cluster", text))
        added_count = len(self._added_resources(effects))
        if spare_count := max(_HEADROOM_FACTOR * added_count, self.spare_count):
            text = f"up to {spare_count} more resources also stop if they appear before the change"
            shown.append(Effect("unknown", "cluster", text))
        return shown, replace(exact, figures=figures, spare_count=spare_count)


def confirmed_offsets(
    confirmation: Confirmation | None, subject: object
) -> PartitionOffsets | None:
    """Return the offsets that bound a change, if its preview had this ``Effects.subject``."""
    if confirmation is None or confirmation.subject != _digest(subject):
        return None
    return confirmation.offsets


def replaced_error() -> Unavailable:
    """Build the error for a subject that was replaced after the check. A retry gets a new preview."""
    detail = "the change was not applied, because its subject has just been replaced; retry it"
    return Unavailable(detail, retry_after_s=1)


def _stops_resource(effect: Effect) -> bool:
    """Return whether an effect concerns a resource as a whole, so that its wording does not matter."""
    is_counted = effect.messages is not None
    return not is_counted and effect.kind != "unknown" and effect.resource in _NAMED_RESOURCES


def _key(effect: Effect) -> bytes:
    """Return what identifies an effect across previews. Without a count, its text has its figures."""
    is_counted = effect.messages is not None
    text = "" if is_counted or _stops_resource(effect) else effect.text
    return _digest((effect.kind, effect.resource, effect.name, is_counted, text))


def _sum_sizes(effects: Iterable[Effect]) -> Counter[bytes]:
    sizes: Counter[bytes] = Counter()
    for one in effects:
        sizes[_key(one)] += 1 if one.messages is None else one.messages
    return sizes


def _digest(value: object) -> bytes:
    return blake2b(msgpack.encode(value, order="deterministic"), digest_size=8).digest()


def _outdated_error(reason: str, effects: Iterable[Effect], current: Confirmation) -> Conflict:
    return Conflict(
        f"the change was not applied, because {reason}; review the effects and confirm again",
        code="preview_outdated",
        members={"effects": to_builtins(list(effects)), "confirmation": current.encode()},
    )
