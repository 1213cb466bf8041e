"""Divide the limit on open files, so that connections cannot take the descriptors of the log."""

import os
import resource
import sys
from contextlib import suppress
from typing import Final, NamedTuple

from sprawl import limits
from sprawl.errors import StartError

# For the log, the data directory, listeners, peers, worker pipes and connections being rejected.
_RESERVED: Final = 256
_WEBHOOKS_AND_PROBES: Final = (
    limits.PUSH_SUBSCRIPTIONS_MAX
    + limits.PUSH_SHARED_CONNECTIONS_MAX
    + limits.HEALTH_CONNECTIONS_MAX
)
_LIMIT_MIN: Final = 128


class ConnectionBudget(NamedTuple):
    """The connections that fit within the limit on open files."""

    clients: int
    shared_webhooks: int


def raise_file_limit(connections_max: int) -> str:
    """Raise the soft limit as needed. Return a warning if fewer clients fit, or raise StartError."""
    wanted = connections_max + _WEBHOOKS_AND_PROBES + _RESERVED
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    # macOS enforces a maximum even when the hard limit is infinite. Its lowest is 10,240.
    for soft in (wanted if hard == resource.RLIM_INFINITY else min(wanted, hard), 10_240):
        with suppress(OSError, ValueError):
            if _limit() < soft <= wanted:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    advice = f"raise the limit to {wanted} with ulimit -n"
    if _limit() < _LIMIT_MIN:
        raise StartError(f"this process may open only {_limit()} files; {advice}")
    if (clients := connection_budget(connections_max).clients) == connections_max:
        return ""
    return (
        f"this process may open {_limit()} files, so it accepts {clients} client connections "
        f"instead of {connections_max}; {advice}"
    )


def connection_budget(connections_max: int) -> ConnectionBudget:
    """Give clients up to ``connections_max``. Under a low limit, they leave a quarter to others."""
    available = _unreserved()
    clients = min(connections_max, available - min(_WEBHOOKS_AND_PROBES, available // 4))
    webhooks = min(limits.PUSH_SHARED_CONNECTIONS_MAX, (available - clients) // 2)
    return ConnectionBudget(clients, webhooks)


def has_spare_descriptor() -> bool:
    """Return whether another connection would leave at least half of the reserve unused."""
    try:
        # The kernel assigns the lowest free number.
        lowest = os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return False
    os.close(lowest)
    return lowest < (_unreserved() + _limit()) // 2


def _unreserved() -> int:
    return max(_limit() - _RESERVED, _limit() // 4)


def _limit() -> int:
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft
