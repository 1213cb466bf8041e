"""Answer the quota APIs. Quotas are set with ``sprawlctl token``."""

from dataclasses import asdict
from typing import Final

from sprawl.kafka.admin.cluster_access import cluster_denial
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import error_fields
from sprawl.security.acls import Operation

_NO_QUOTAS: Final = error_fields(
    ErrorCode.invalid_request,
    "Sprawl has no Kafka client quotas; set quotas with `sprawlctl token`",
)
_SUCCESS: Final = error_fields(ErrorCode.none)


async def describe_client_quotas(call: Call) -> Fields:
    """Report that no entity has a Kafka quota."""
    denial = cluster_denial(call, "describe quotas", Operation.DESCRIBE_CONFIGS, needs_right=False)
    return denial or {**_SUCCESS, "entries": []}


async def alter_client_quotas(call: Call) -> Fields:
    """Reject new quotas. Removing one succeeds, because none is set."""
    denial = cluster_denial(call, "change quotas", Operation.ALTER_CONFIGS)
    entries = []
    for entry in call.request.entries:
        result = denial or (_SUCCESS if all(one.remove for one in entry.ops) else _NO_QUOTAS)
        entries.append({**result, "entity": [asdict(one) for one in entry.entity]})
    return {"entries": entries}
