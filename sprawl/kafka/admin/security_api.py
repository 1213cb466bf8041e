"""Answer the ACL, quota and SCRAM APIs. Sprawl keeps rights and quotas in the auth file instead."""

from dataclasses import asdict
from typing import Final

from sprawl.kafka.admin.cluster_access import cluster_denial
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import error_fields

_NO_ACLS: Final = error_fields(
    ErrorCode.security_disabled, "Sprawl has no Kafka ACLs; grant rights with `sprawlctl token`"
)
_NO_QUOTAS: Final = error_fields(
    ErrorCode.invalid_request,
    "Sprawl has no Kafka client quotas; set quotas with `sprawlctl token`",
)
_NO_SCRAM: Final = error_fields(
    ErrorCode.unsupported_sasl_mechanism,
    "Sprawl does not support SCRAM; use a token with SASL PLAIN or OAUTHBEARER",
)
_NO_CREDENTIAL: Final = error_fields(
    ErrorCode.resource_not_found, "the user has no SCRAM credential"
)
_SUCCESS: Final = error_fields(ErrorCode.none)


async def describe_acls(_call: Call) -> Fields:
    """Respond like a Kafka broker without an authorizer, which MirrorMaker 2 tolerates."""
    return _NO_ACLS


async def create_acls(call: Call) -> Fields:
    """Reject each ACL."""
    error = cluster_denial(call, "create ACLs") or _NO_ACLS
    return {"results": [error] * len(call.request.creations)}


async def delete_acls(call: Call) -> Fields:
    """Reject each filter."""
    error = cluster_denial(call, "delete ACLs") or _NO_ACLS
    return {"filter_results": [error] * len(call.request.filters)}


async def describe_client_quotas(_call: Call) -> Fields:
    """Report that no entity has a Kafka quota."""
    return {**_SUCCESS, "entries": []}


async def alter_client_quotas(call: Call) -> Fields:
    """Reject new quotas. Removing one succeeds, because none is set."""
    denial = cluster_denial(call, "change quotas")
    entries = []
    for entry in call.request.entries:
        result = denial or (_SUCCESS if all(one.remove for one in entry.ops) else _NO_QUOTAS)
        entries.append({**result, "entity": [asdict(one) for one in entry.entity]})
    return {"entries": entries}


async def describe_scram_credentials(call: Call) -> Fields:
    """Report that no user has a SCRAM credential."""
    users = dict.fromkeys(one.name for one in call.request.users or ())
    return {**_SUCCESS, "results": [{"user": user} | _NO_CREDENTIAL for user in users]}


async def alter_scram_credentials(call: Call) -> Fields:
    """Reject each change."""
    denial = cluster_denial(call, "change credentials")
    errors = {one.name: denial or _NO_CREDENTIAL for one in call.request.deletions}
    errors |= {one.name: denial or _NO_SCRAM for one in call.request.upsertions}
    return {"results": [{"user": user} | error for user, error in errors.items()]}
