"""Store the replication factor that a Kafka client requested.

Every topic has three copies. Tools such as Terraform compare what they read with what they wrote, so
a lower factor is stored as a hint, and Metadata lists only that many replicas.
"""

from typing import Final

from sprawl.kafka.api import Fields
from sprawl.limits import REPLICAS_WANTED_COUNT

# ``Topic::requested_replicas`` reads the same hint.
_HINT: Final = "replication.factor"
_LOWER_FACTORS: Final = {str(factor): factor for factor in range(1, REPLICAS_WANTED_COUNT)}


def factor_hints(factor: int) -> dict[str, str | None]:
    """Return the change to ``kafka.hints`` that stores a requested factor."""
    return {_HINT: str(factor) if str(factor) in _LOWER_FACTORS else None}


def requested_factor(settings: Fields) -> int | None:
    """Return the factor of a topic with these settings, if a client requested a lower one."""
    return _LOWER_FACTORS.get(settings.get("kafka", {}).get("hints", {}).get(_HINT))
