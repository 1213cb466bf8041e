"""The size of a run, and the jobs that it publishes."""

from dataclasses import dataclass
from typing import Final

import msgspec

from sprawl.limits import MEMORY_BYTES_DEFAULT, MEMORY_BYTES_MIN

SMALL_BYTES: Final = 100
LARGE_BYTES: Final = 1_000
NUMBER_DIGITS: Final = 10
STALL_S: Final = 10
_TIME_LIMIT_S: Final = 180


@dataclass(frozen=True)
class Workload:
    """The factor applied to the number of jobs, and the most jobs that one pull requests."""

    scale: float = 1
    pull_size: int = 100

    def count(self, jobs: int) -> int:
        """Scale a number of jobs."""
        return max(1, round(jobs * self.scale))

    def shrink(self, amount: float) -> float:
        """Scale an amount that stays constant in runs above the full size."""
        return amount * min(self.scale, 1)

    @property
    def memory_bytes(self) -> int:
        """The size of the node's memory tier."""
        return max(MEMORY_BYTES_MIN, int(self.shrink(MEMORY_BYTES_DEFAULT)))

    @property
    def time_limit_s(self) -> float:
        """The time allowed for consuming one backlog."""
        return _TIME_LIMIT_S * max(self.scale, 1)


class Job(msgspec.Struct, omit_defaults=True, gc=False):
    """A message to publish. Its payload starts with the job's number."""

    payload: str
    key: str | None = None
    delay_s: float | None = None


def payload_of(number: int, size_bytes: int) -> str:
    """Return the payload of a job."""
    return str(number).zfill(NUMBER_DIGITS).ljust(size_bytes, "x")
