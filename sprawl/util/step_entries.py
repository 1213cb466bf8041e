"""The entries of a job's step log."""

from typing import Final, Literal

from msgspec import Struct

Kind = Literal["step", "cursor", "wait", "received", "elapsed", "signal", "output", "discard"]
OUTPUT_KINDS: Final = frozenset({"output", "discard"})


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """An entry of a job's step log. The field order is a stored format.

    | ``kind`` | ``name`` | ``value`` | ``reference`` |
    |---|---|---|---|
    | ``step`` | The step | Its result | The job batch of its children, if any |
    | ``cursor`` | The cursor | Its value | The step that it belongs to, if any |
    | ``wait`` | The wait | The ack id of the last suspension | The awaited signal, if any |
    | ``received`` | The wait | The signal's sequence number | The signal |
    | ``elapsed`` | The wait | | |
    | ``signal`` | The signal | Its value | Its id, if any |
    | ``output`` | The step, if any | The output | |
    | ``discard`` | | The sequence numbers of discarded output, as JSON | |

    Attributes:
        until_ms: When a wait times out, or 0.
        attempt: The attempt that has written it, as its worker has counted.
        copy_number: 0, or one more than the offset of the redriven copy that this attempt had.
        author: The credential that has stored a step with a job batch.
    """

    kind: Kind
    name: str
    at_ms: int
    value: bytes = b""
    reference: str = ""
    until_ms: int = 0
    attempt: int = 0
    copy_number: int = 0
    sequence: int = 0
    author: str = ""


class Wait(Struct, frozen=True, gc=False):
    """A wait for a signal, a time or both. A suspension lasts at most ``poll_s``."""

    name: str
    signal: str
    timeout_s: float | None
    poll_s: float
