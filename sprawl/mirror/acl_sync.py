"""Copy ACLs without granting anything that the source denies.

Each pass reads both clusters, and changes nothing unless it has both lists. A stale broker would
lack a new denial or have a revoked grant, so all brokers of the source must return the same list.
"""

import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from sprawl.errors import NotAllowed, NotAvailable, SprawlError
from sprawl.mirror.acls import ALL_USERS, Acl, create_acls, delete_acls, list_acls, list_agreed_acls
from sprawl.mirror.freshness import Comparison
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.problems import Problems
from sprawl.mirror.target import Target
from sprawl.security.acls import PatternType, ResourceType


@dataclass(kw_only=True)
class AclSync:
    """Makes the bindings of the target's ``listener`` equal to the source's.

    The target may have bindings of its own. Unless ``prunes`` is set, a binding is therefore deleted
    only if a copier has seen it in the source, which the target remembers. The bindings of promoted
    topics are left alone.
    """

    source: KafkaCluster
    listener: KafkaCluster
    target: Target
    problems: Problems
    prunes: bool = False
    comparison: Comparison = field(default_factory=lambda: Comparison("ACLs"))
    _seen: dict[str, set[Acl]] = field(default_factory=dict)

    async def sync(self) -> None:
        """Compare the clusters, and apply the differences. Raise SprawlError."""
        started_s = time.monotonic()
        # Read this first. Otherwise a binding that another copier has just added would seem removed.
        history = await self._read_history()
        wanted = await list_agreed_acls(self.source)
        await self.source.fetch_metadata(())
        # If another cluster has taken the source's address, its lack of a binding means nothing.
        seen = self._seen.setdefault(cluster_id := self.source.cluster_id, set())
        seen |= wanted
        stored = await list_acls(self.listener)
        recorded = {digest for source_id, digest in history or () if source_id == cluster_id}
        seen |= {one for one in stored - seen if one.digest in recorded}
        if history is not None:
            await self.target.update_copied_acls(cluster_id, "add", _digests(wanted) - recorded)
        promoted = {name for name, _ in await self.target.list_promoted(cluster_id)}
        frozen = select_for_topics(wanted | stored, promoted, stored)

        errors = find_unsupported(wanted)
        errors |= dict.fromkeys(
            (wanted - stored) & frozen, "it applies to a promoted topic or its user"
        )
        # Denials are added first and removed last, so that no step grants more than either state.
        missing = wanted - stored - errors.keys()
        errors |= await create_acls(self.listener, [one for one in missing if one.is_denial])
        unsafe = find_unsafe(wanted, errors)
        # A denial for a promoted topic must not take away access that a user already has.
        revoked = find_unsafe(stored & wanted, errors.keys() - frozen).keys() - frozen
        errors |= {one: why for one, why in unsafe.items() if one in revoked or one not in stored}
        extra = stored - wanted - frozen
        prunes = self.prunes and await self.target.has_mirror_of(cluster_id)
        obsolete = revoked | (extra if prunes else extra & seen)
        await delete_acls(self.listener, [one for one in obsolete if not one.is_denial])
        await delete_acls(self.listener, [one for one in obsolete if one.is_denial])
        allowed = [one for one in missing - errors.keys() if not one.is_denial]
        errors |= await create_acls(self.listener, allowed)
        seen &= wanted | (stored - obsolete)
        await self.target.update_copied_acls(cluster_id, "remove", recorded - _digests(seen))

        for acl, error in errors.items():
            self.problems.warn(f"ACL {acl} is not copied: {error}")
        for acl in extra - obsolete:
            self.problems.warn(f"ACL {acl} is only in the target; --prune-acls would delete it")
        counts = {"not copied": len(errors), "only in the target": len(extra - obsolete)}
        notes = [f"{count:,} {what}" for what, count in counts.items() if count]
        self.comparison.succeed(started_s, f"ACLs: {', '.join(notes)}" if notes else None)

    async def _read_history(self) -> set[tuple[str, str]] | None:
        """Return the bindings that copiers have recorded, or None without the admin right."""
        try:
            return await self.target.list_copied_acls()
        except NotAllowed as error:
            self.problems.warn(
                "the target cannot remember the copied ACLs, so use --prune-acls to delete those that "
                f"are removed between two runs: {error.detail}"
            )
            return None


def _digests(acls: Iterable[Acl]) -> set[str]:
    return {one.digest for one in acls}


@dataclass
class AclDifferences:
    """The differences that must fail a command, and those that it only reports."""

    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


async def compare_acls(
    source: KafkaCluster, listener: KafkaCluster, topics: Collection[str] | None, *, is_strict: bool
) -> AclDifferences:
    """Compare the bindings for some topics and their users, or all for None.

    Unless ``is_strict``, only a missing denial is an error, because the target may use other rights.
    """
    wanted: set[Acl] = set()
    try:
        wanted = await list_agreed_acls(source)
        stored = await list_acls(listener) if wanted or is_strict else set()
    except SprawlError as error:
        if is_strict or not isinstance(error, NotAllowed | NotAvailable):
            return AclDifferences(errors=[error.detail])
        has_no_authorizer = isinstance(error, NotAvailable) and not wanted
        return AclDifferences(warnings=[] if has_no_authorizer else [error.detail])
    both = wanted | stored
    relevant = both if topics is None else select_for_topics(both, topics, both)
    differences = AclDifferences()
    for acl in sorted((wanted - stored) & relevant):
        is_error = is_strict or acl.is_denial
        (differences.errors if is_error else differences.warnings).append(
            f"ACL {acl} is missing in the target"
        )
    differences.warnings += [
        f"ACL {one} is only in the target" for one in sorted((stored - wanted) & relevant)
    ]
    return differences


def select_for_topics(acls: set[Acl], topics: Collection[str], grants: set[Acl]) -> set[Acl]:
    """Return the bindings that the applications of some topics depend on.

    These are the bindings of the topics, and those of their users for other kinds of resource, such
    as groups. ``grants`` determines the users.
    """

    def is_for_topics(acl: Acl) -> bool:
        if acl.resource_type != ResourceType.TOPIC:
            return False
        if acl.resource_pattern_type == PatternType.LITERAL and acl.resource_name != "*":
            return acl.resource_name in topics
        return any(map(acl.matches, topics))

    users = {one.principal for one in grants if not one.is_denial and is_for_topics(one)}

    def is_for_users(acl: Acl) -> bool:
        is_user = acl.principal in users or ALL_USERS in users or acl.principal == ALL_USERS
        return bool(users) and is_user and acl.resource_type != ResourceType.TOPIC

    return {one for one in acls if is_for_topics(one) or is_for_users(one)}


def find_unsupported(acls: set[Acl]) -> dict[Acl, str]:
    """Return the bindings that Sprawl cannot store."""
    return {
        one: "Sprawl supports only User principals and the host *"
        for one in acls
        if one.host != "*" or not one.principal.startswith("User:")
    }


def find_unsafe(acls: set[Acl], omitted: Iterable[Acl]) -> dict[Acl, str]:
    """Return the ALLOW bindings that an omitted DENY binding may restrict."""
    return {
        one: f"it may be restricted by {denial}, which is not copied"
        for denial in sorted(omitted)
        if denial.is_denial
        for one in acls
        if not one.is_denial and _may_overlap(one, denial)
    }


def _may_overlap(allowed: Acl, denied: Acl) -> bool:
    users = {allowed.principal, denied.principal} - {ALL_USERS}
    return (
        (len(users) < 2 or not denied.principal.startswith("User:"))
        and allowed.resource_type == denied.resource_type
        and (allowed.matches(denied.resource_name) or denied.matches(allowed.resource_name))
    )
