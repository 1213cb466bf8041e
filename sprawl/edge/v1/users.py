"""Handlers for ``/v1/users``. Any node serves them."""

import asyncio
import time
from bisect import bisect_left
from dataclasses import asdict

from msgspec import UNSET, structs, to_builtins
from starlette.responses import Response

from sprawl.broker.effects.model import Effects
from sprawl.broker.effects.users import preview_user_change
from sprawl.broker.pacing import paced
from sprawl.broker.users.directory import UserDirectory, UserUpdate
from sprawl.clock import SECOND_NS
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.previews import effects_response, is_dry_run
from sprawl.edge.request.query import integer
from sprawl.edge.request.user_edits import Secret, new_secret, with_fields, with_secret
from sprawl.edge.schemas.users import NewUser, Rotation, UserFields, UserImport, UserPatch
from sprawl.errors import Conflict, InvalidRequest, NotAvailable, NotFound, Unavailable
from sprawl.limits import CREDENTIAL_EXPIRY_WARN_S, TOPICS_PAGE_MAX
from sprawl.security import audit
from sprawl.security.acls import ALL_USERS
from sprawl.security.claims import JWT_PREFIX
from sprawl.security.rules import parse_rules, token_id
from sprawl.security.users import (
    CERTIFICATE_PREFIX,
    Edit,
    Rights,
    UserRecord,
    check_user_name,
    record_of_rule,
)


async def page(call: Call) -> Response:
    """Return one page of users, ordered by name."""
    limit = integer(call.query, "limit", TOPICS_PAGE_MAX, 1, TOPICS_PAGE_MAX)
    users, prefix = _directory(call), call.query.get("prefix", "")
    await users.refresh()
    first = max(prefix, call.query.get("page_token", "") + "\0")
    candidates: set[str] = set()
    for index in users.authenticator.indexes:
        at = bisect_left(index.sorted_names, first)
        candidates.update(index.sorted_names[at : at + limit + 1])
    names = sorted(name for name in candidates if name.startswith(prefix))
    records = [_find(users, name) for name in names[:limit]]
    rows = [_summary(users, record) | _usage(call, record) async for record in paced(records)]
    next_token = names[limit - 1] if len(names) > limit else None
    return json_response({"users": rows, "next_page_token": next_token})


async def get(call: Call) -> Response:
    """Return a user with its ACL bindings."""
    users = _directory(call)
    await users.refresh()
    record = _require_existing(_find(users, call.path["user"]))
    acls = [one.describe() async for one in paced(record.acls)]
    return json_response(_summary(users, record) | _usage(call, record) | {"acls": acls})


async def create(call: Call) -> Response:
    """Create a user. ACL bindings and quotas that already exist for its name are kept."""
    request = decode(call.body, NewUser)
    if request.name is UNSET:
        raise InvalidRequest("/name is required", code="missing_member", location="/name")
    users = _directory(call)
    _, secret = await _prepare_secret(users, request.name, request)

    def apply(old: UserRecord) -> UserRecord:
        # Kafka's API can delete a password and leave the rights, which a new user must not inherit.
        blank = UserRecord(old.name, acls=old.acls, quotas=old.quotas)
        new = with_secret(with_fields(blank, request), secret)
        if new == UserRecord(old.name):
            raise InvalidRequest("a certificate's user needs a right", code="invalid_member")
        if old.has_credential and old not in (blank, new):
            detail = f"user {old.name!r} already exists; edit, rotate or revoke it"
            raise Conflict(detail, code="user_conflict")
        return new

    users.check_name(request.name)
    update = await users.write([request.name], apply)
    return _not_cached(json_response(_changed_user(users, request.name, update, secret.token), 201))


async def edit(call: Call) -> Response:
    """Change a user's rights, quotas or expiry."""
    request, users, name = decode(call.body, UserPatch), _directory(call), call.path["user"]

    def apply(old: UserRecord) -> UserRecord:
        return with_fields(
            old if name == ALL_USERS else _require_existing(old), request, request.mode
        )

    return await _change(call, users, name, apply)


async def rotate(call: Call) -> Response:
    """Replace a user's secret."""
    request, users, name = decode(call.body, Rotation), _directory(call), call.path["user"]
    seen, secret = await _prepare_secret(users, name, request)

    def apply(old: UserRecord) -> UserRecord:
        if not old.has_credential:
            raise _not_found(name)
        if old.verifiers != seen.verifiers:
            raise Unavailable("another request has just changed the password", retry_after_s=1)
        rotated = with_secret(old, secret, request.overlap_s)
        return with_fields(rotated, UserFields(expires=request.expires))

    return await _change(call, users, name, apply, secret.token)


async def revoke(call: Call) -> Response:
    """Delete a user."""
    users, name = _directory(call), call.path["user"]
    update, effects = await _apply(
        call, users, name, lambda old: UserRecord(_require_existing(old).name)
    )
    return effects_response(call, effects, {"unconfirmed_nodes": update.unconfirmed_nodes})


async def import_rules(call: Call) -> Response:
    """Store the rules of an auth file. Each takes effect once the node's file no longer has it."""
    request, users = decode(call.body, UserImport), _directory(call)
    assert call.principal is not None
    try:
        rules = await asyncio.to_thread(parse_rules, request.rules)
    except ValueError as error:
        raise InvalidRequest(str(error), code="invalid_member", location="/rules") from None
    records = {one.name: one for one in map(record_of_rule, rules.values())}
    results: dict[str, tuple[str, str]] = {}
    for name, record in records.items():
        if name.startswith(JWT_PREFIX):
            results[name] = "skipped", "JWT rules stay in the auth file"
        elif name == call.principal.name and name in users.authenticator.file_users:
            results[name] = "skipped", "this admin stays in the auth file, for use without a quorum"
        elif record == UserRecord(name):
            results[name] = "skipped", "the certificate has no rights"
        else:
            check_user_name(name)

    def apply(old: UserRecord) -> UserRecord:
        new = structs.replace(records[old.name], acls=old.acls)
        # While the file defines a user, its record is only an earlier import.
        is_in_file = old.name in users.authenticator.file_users
        if new == old:
            results[old.name] = "unchanged", ""
        elif (old.sha256 or old.verifiers or old.rights != Rights()) and not is_in_file:
            results[old.name] = "conflict", "the cluster has a different user with this name"
        elif users.authenticator.find_token_owner(new.sha256) not in (None, old.name):
            results[old.name] = "conflict", "another user has the same token"
        else:
            results[old.name] = "imported", ""
            return new
        return old

    update = await users.write(records.keys() - results.keys(), apply)
    fields = audit.request_fields(call.principal.name, call.peer, call.method, call.url_path)
    rows = []
    async for name in paced(records):
        result, detail = results[name]
        rows.append({"name": name, "result": result, "detail": detail})
        if result == "imported":
            rights = audit.body_fields({"name": name, **to_builtins(records[name].rights)})
            audit.record("import_user", "ok", fields | {"request_id": call.request_id} | rights)
    return json_response({"users": rows, "unconfirmed_nodes": update.unconfirmed_nodes})


def _directory(call: Call) -> UserDirectory:
    if call.broker.users is None:
        raise NotAvailable(
            "authentication is off; run `sprawlctl token create admin --admin --file PATH`, "
            "and start the nodes with -authFile PATH"
        )
    return call.broker.users


def _find(users: UserDirectory, name: str) -> UserRecord:
    return users.authenticator.file_users.get(name) or users.records.get(name) or UserRecord(name)


def _require_existing(record: UserRecord) -> UserRecord:
    if record == UserRecord(record.name):
        raise _not_found(record.name)
    return record


def _not_found(name: str) -> NotFound:
    return NotFound(f"user {name[:256]!r} does not exist", code="user_not_found")


async def _prepare_secret(
    users: UserDirectory, name: str, request: NewUser | Rotation
) -> tuple[UserRecord, Secret]:
    """Return a user's current record, and a new secret with the same salts."""
    users.check_name(name)
    await users.refresh()
    current = _find(users, name)
    secret = await new_secret(request, current)
    if users.authenticator.find_token_owner(secret.sha256) not in (None, name):
        raise Conflict("another user has the same token", code="user_conflict")
    return current, secret


async def _apply(
    call: Call, users: UserDirectory, name: str, apply: Edit
) -> tuple[UserUpdate, Effects]:
    """Change a user, unless this is a dry run. The effects come last, so they delay no revocation."""
    users.check_name(name)
    update = await (users.plan(name, apply) if is_dry_run(call) else users.write([name], apply))
    return update, await preview_user_change(call.broker, update.before[name], update.after[name])


async def _change(
    call: Call, users: UserDirectory, name: str, apply: Edit, token: str = ""
) -> Response:
    update, effects = await _apply(call, users, name, apply)
    if is_dry_run(call):
        update, token = update._replace(after=update.before), ""
    return _not_cached(effects_response(call, effects, _changed_user(users, name, update, token)))


def _changed_user(
    users: UserDirectory, name: str, update: UserUpdate, token: str
) -> dict[str, object]:
    body = _summary(users, update.after[name]) | {"unconfirmed_nodes": update.unconfirmed_nodes}
    return body | ({"token": token} if token else {})


def _not_cached(response: Response) -> Response:
    response.headers["Cache-Control"] = "no-store"
    return response


def _summary(users: UserDirectory, record: UserRecord) -> dict[str, object]:
    now_s, source, status = time.time(), "cluster", "active"
    if record.name in users.authenticator.file_users:
        source = "both" if record.name in users.records else "file"
    if record.expires_at_s is not None and record.expires_at_s < now_s + CREDENTIAL_EXPIRY_WARN_S:
        status = "expiring" if now_s < record.expires_at_s else "expired"
    overlap_end_s = 0 if record.previous is None else record.previous.expires_at_s
    return {
        "name": record.name,
        "source": source,
        "kind": _credential_kind(record),
        "status": status,
        **structs.asdict(record.rights),
        "quotas": asdict(record.quotas),
        "token_id": token_id(record.sha256) if record.sha256 else None,
        "scram": [one.mechanism for one in record.verifiers],
        "acls_count": len(record.acls),
        "expires": _format_time(record.expires_at_s),
        "previous_secret_expires": _format_time(overlap_end_s if overlap_end_s > now_s else None),
    }


def _usage(call: Call, record: UserRecord) -> dict[str, object]:
    used = call.broker.topics.quotas.usage(record.name)
    return {"usage": used and used._asdict()}


def _credential_kind(record: UserRecord) -> str:
    if record.name.startswith(CERTIFICATE_PREFIX):
        return "certificate"
    if record.sha256:
        return "token"
    return "password" if record.verifiers else "none"


def _format_time(time_s: float | None) -> str | None:
    return None if time_s is None else rfc3339(int(time_s) * SECOND_NS)
