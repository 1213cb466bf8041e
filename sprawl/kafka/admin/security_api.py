"""Answer the ACL, quota and SCRAM APIs. Rights, quotas and credentials are in the auth file."""

from collections import Counter
from dataclasses import asdict
from typing import Final

from sprawl.kafka.admin.cluster_access import cluster_denial, deny
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import error_fields
from sprawl.security import rights
from sprawl.security.scram import Verifier

_NO_ACLS: Final = error_fields(
    ErrorCode.security_disabled, "Sprawl has no Kafka ACLs; grant rights with `sprawlctl token`"
)
_NO_QUOTAS: Final = error_fields(
    ErrorCode.invalid_request,
    "Sprawl has no Kafka client quotas; set quotas with `sprawlctl token`",
)
_READ_ONLY_SCRAM: Final = error_fields(
    ErrorCode.invalid_request,
    "SCRAM credentials are in the auth file; change them with `sprawlctl token`",
)
_NO_CREDENTIAL: Final = error_fields(
    ErrorCode.resource_not_found, "the user has no SCRAM credential"
)
_MECHANISM_IDS: Final = {"SCRAM-SHA-256": 1, "SCRAM-SHA-512": 2}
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
    """List the mechanisms of the named users, or of all SCRAM users in this node's auth file."""
    known = _scram_users(call)
    # Version 0.3.0 gives any caller the empty list, and an upgrade must not remove that access.
    if known and not rights.may_monitor(call.principal):
        return deny(call, "describe SCRAM credentials without the monitor right")
    counts = Counter([one.name for one in call.request.users or ()] or sorted(known))

    def describe(user: str) -> Fields:
        if counts[user] > 1:
            detail = "the request names the user more than once"
            return error_fields(ErrorCode.duplicate_resource, detail)
        infos = [
            {"mechanism": _MECHANISM_IDS[one.mechanism], "iterations": one.iterations}
            for one in known.get(user, ())
        ]
        return {**_SUCCESS, "credential_infos": infos} if infos else _NO_CREDENTIAL

    return {**_SUCCESS, "results": [{"user": user} | describe(user) for user in counts]}


async def alter_scram_credentials(call: Call) -> Fields:
    """Reject each change, because nodes never write the auth file."""
    denial, known = cluster_denial(call, "change credentials"), _scram_users(call)
    errors = {
        one.name: _READ_ONLY_SCRAM if one.name in known else _NO_CREDENTIAL
        for one in call.request.deletions
    }
    errors |= {one.name: _READ_ONLY_SCRAM for one in call.request.upsertions}
    return {"results": [{"user": user} | (denial or error) for user, error in errors.items()]}


def _scram_users(call: Call) -> dict[str, tuple[Verifier, ...]]:
    return {} if call.node.authenticator is None else call.node.authenticator.scram_users
