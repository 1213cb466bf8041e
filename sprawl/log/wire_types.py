"""The range-checked numbers in snapshot and repair messages, and in the records that store them."""

from typing import Annotated

from msgspec import Meta

from sprawl.limits import SLOTS_COUNT

Slot = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
Epoch = Annotated[int, Meta(ge=0, lt=1 << 32)]
Number = Annotated[int, Meta(ge=0, le=1 << 62)]
"""A sequence, offset, position, size or time."""

_InternalOffsets = Annotated[list[Number], Meta(min_length=3, max_length=3)]

SlotEnd = tuple[Slot, Number, list[tuple[Epoch, Number]], _InternalOffsets]
"""Slot, next sequence, each epoch with its first sequence, and the internal topics' offsets."""
