"""The rules for the results that acks carry. A node rejects a whole request for one invalid result."""

import re
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

PULL_OUTPUT_BYTES_MAX: Final = 1_024
"""A larger result is sent in an ack of its own, so that no pull exceeds its body limit."""
PULL_OUTPUTS_MAX: Final = 1_000
"""A result is also sent that way while this many acks wait for a pull."""

_DEPTH_MAX: Final = 100
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_BRACKET: Final = re.compile(rb"[\[\]{}]")
# A node accepts only numbers that fit in a double.
_LONG_NUMBER: Final = re.compile(rb"(?<![0-9])[0-9]{309}")


class UnencodableResult(NamedTuple):
    """Returned by a handler that has finished its job, but could not encode the result."""

    error: Exception


def find_output_problem(output: bytes) -> str | None:
    """Return why a node might reject an encoded result in an ack, or None."""
    if output.count(b"[") + output.count(b"{") <= _DEPTH_MAX and not _LONG_NUMBER.search(output):
        return None
    bare = _STRING.sub(b"", output)
    if _LONG_NUMBER.search(bare):
        return "it has an integer of more than 308 digits"
    depths = accumulate(1 if one in b"[{" else -1 for one in _BRACKET.findall(bare))
    return f"it has more than {_DEPTH_MAX} levels of nesting" if max(depths) > _DEPTH_MAX else None


def outputs_field(outputs: Sequence[bytes | None]) -> dict[str, object]:
    """Return the request field for the results of its ack ids, unless there is none."""
    if not any(outputs):
        return {}
    return {"outputs": [None if one is None else msgspec.Raw(one) for one in outputs]}
