"""Checks on what a server stored. A failed check makes the sample invalid."""

from collections.abc import Sequence

from bench.peers.measure import Invalid, Sample
from bench.sustained import payload
from bench.sustained.meter import Run


def check_count(stored: int, acknowledged: int) -> None:
    """Require that the log grew by exactly the acknowledged messages."""
    if stored != acknowledged:
        raise Invalid(f"{acknowledged} messages were acknowledged, but {stored} were stored")


def check_payloads(payloads: Sequence[bytes], size: int, sent: int) -> int:
    """Require intact, distinct payloads that were all sent, and return their count."""
    numbers = {payload.decode(one, size) for one in payloads}
    valid = sum(number is not None and number < sent for number in numbers)
    if not payloads or valid != len(payloads):
        raise Invalid(f"only {valid} of {len(payloads)} stored messages are intact and distinct")
    return valid


def check_retention(run: Run, deleted: int, is_space_reclaimed: bool) -> Sample:
    """Require that retention deleted messages in a full run, and return the sample's fields."""
    if run.is_full and not deleted:
        raise Invalid("retention deleted no messages during the run")
    return {"deleted": deleted, "space_reclaimed": int(is_space_reclaimed)}
