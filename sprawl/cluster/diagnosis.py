"""Derive the problems of the whole cluster from the cluster view and the members' load reports.

It performs no I/O. No problem names a topic, subscription or client unless the caller asks for it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from sprawl._native import topic_id_text
from sprawl.background.table import TASKS
from sprawl.cluster.addresses import format_address
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.placement import replication_factor
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.limits import (
    REPLICAS_WANTED_COUNT,
    SLOTS_COUNT,
    TRANSACTION_AGE_WARN_S,
    VOLUME_WARN_PERCENT,
)
from sprawl.metrics.limit_usage import LimitWarning
from sprawl.system.clock import SECOND_NS
from sprawl.util.units import approximate_duration

Severity = Literal["critical", "warning"]

_LOSSES_NAMED_MAX: Final = 5
_FREE_SPACE: Final = (
    "Free or add disk space, raise SPRAWL_STORAGE_DISK_MAX_SIZE if it is set, or shorten retention."
)


class ProblemKind(NamedTuple):
    """A problem code's severity, its description in the manual, and the remedy in a report."""

    severity: Severity
    condition: str
    action: str


PROBLEMS: Final[Mapping[str, ProblemKind]] = {
    "no_quorum": ProblemKind(
        "critical",
        "The responding node cannot reach a quorum.",
        "Start the missing nodes or restore the network between them.",
    ),
    "log_corrupt": ProblemKind(
        "critical",
        "Slots have no leader because most of their logs are corrupt.",
        (
            "Start all nodes, so that they can repair each other. If that does not help, restore a "
            "backup, or give up the messages with: sprawlctl cluster accept-data-loss"
        ),
    ),
    "leaderless_slots": ProblemKind(
        "critical",
        "Slots have no leader, or an unreachable one.",
        "Wait a few seconds for failover. If this persists, start the nodes that are down.",
    ),
    "node_down": ProblemKind(
        "critical",
        "A member has failed or was stopped.",
        "Restart the node. If it is permanently lost, run: sprawlctl cluster remove {node_id}",
    ),
    "mtu_mismatch": ProblemKind(
        "critical",
        "The network drops a node's full-sized packets, so it has no links.",
        "Set the MTU of the node's interface to that of the network, and allow ICMP between nodes.",
    ),
    "node_unresponsive": ProblemKind(
        "critical",
        "The link to a member has closed or timed out.",
        "Check that the node is running, is not overloaded, and is reachable on its cluster port.",
    ),
    "data_lost": ProblemKind(
        "critical",
        "No node has an intact copy of the named offsets, or their segment is missing or corrupt.",
        (
            "Readers get a gap, and subscriptions skip the messages. Put a named object back, "
            "publish the messages again or restore a backup. Check the disks, or the bucket's "
            "lifecycle rules. This clears once retention or a purge has removed those offsets."
        ),
    ),
    "data_archived": ProblemKind(
        "critical",
        "The named offsets are in an archived segment.",
        (
            "Reads of those offsets fail. Restore the objects, copy them to a storage class with "
            "instant access, and remove the lifecycle rule. Or purge the messages."
        ),
    ),
    "disk_full": ProblemKind(
        "critical", "A node rejects publishes for lack of space.", _FREE_SPACE
    ),
    "bucket_unreachable": ProblemKind(
        "critical",
        "A node cannot use the bucket.",
        "Check the object store, the bucket and the node's S3 endpoint and credentials.",
    ),
    "bucket_fenced": ProblemKind(
        "critical",
        "Another cluster owns the bucket prefix.",
        "Another cluster owns the bucket prefix. Retire this one, or run: sprawlctl tier fork",
    ),
    "certificate_expired": ProblemKind(
        "critical",
        "A node's certificate was not renewed.",
        "Renew it, for example with sprawlctl secure renew, and copy it to the node.",
    ),
    "link_down": ProblemKind(
        "warning",
        "Two running members have no link to each other, so one more failure may stop writes.",
        "Check the network, firewall and peer certificates between these nodes (TCP cluster port).",
    ),
    "commits_stalled": ProblemKind(
        "warning",
        "A leader committed nothing and gave up its slots.",
        "Check the node's network and log. It leads again after a backoff, or after a restart.",
    ),
    "clock_suspect": ProblemKind("warning", "A node does not follow its system clock.", "{remedy}"),
    "node_stalled": ProblemKind(
        "warning",
        "A node cannot lead: its disk hangs or lacks space, its clock is wrong, or it is resyncing.",
        "Check the node's log, disk and clock.",
    ),
    "under_replicated_slots": ProblemKind(
        "warning",
        "Slots have fewer healthy replicas than the cluster should keep, normally three.",
        "Restore the affected nodes and let them catch up before you stop another node.",
    ),
    "replica_lagging": ProblemKind(
        "warning",
        "A follower has lagged for 5 s and lacks more than 1,000 log entries.",
        "If it does not catch up, check the node's disk and network.",
    ),
    "disk_nearly_full": ProblemKind(
        "warning", "The disk tier is at 80% of its limit, or its volume is 90% full.", _FREE_SPACE
    ),
    "disk_filling": ProblemKind(
        "warning",
        "The disk tier will reject publishes within six hours.",
        "Find the topics and a retention limit with: sprawlctl capacity",
    ),
    "finished_jobs_kept": ProblemKind(
        "warning",
        "Acknowledged retention has been unable to find a partition's finished jobs for 15 s.",
        "Remove the cause before the topic fills the disk.",
    ),
    "history_evicted": ProblemKind(
        "warning",
        "In the last hour, job histories exceeded their share of the disk.",
        (
            "Older jobs have no status or result. Shorten the retention of the largest .history "
            "topics, store smaller results, or add disk space."
        ),
    ),
    "outcomes_dropped": ProblemKind(
        "warning",
        "In the last hour, the node dropped history records or replies that it could not store.",
        "Free disk space. The node's log names the subscriptions, and any other cause.",
    ),
    "bucket_index_large": ProblemKind(
        "warning",
        "The bucket's index takes over 25% of the disk limit.",
        "Uploads cannot free the index. Raise -diskMaxSize to at least four times its size.",
    ),
    "disk_corrupt": ProblemKind(
        "warning",
        "Part of a node's log is unreadable.",
        "Check the disk. GET /v1/tiers on the node lists the ranges.",
    ),
    "corrupt_batch_omitted": ProblemKind(
        "warning",
        "An upload omitted a corrupt batch of a compacted topic.",
        (
            "Readers can see older values of its keys. Publish the values again or restore a backup. "
            "A purge of those offsets clears this."
        ),
    ),
    "transaction_discarded": ProblemKind(
        "warning",
        "A partition aborted a transaction that may have lost its marker.",
        "If the producer committed it, publish those messages again. A restart clears this.",
    ),
    "commit_discarded": ProblemKind(
        "warning",
        "A single node dropped its last commit as a torn write when it started.",
        (
            "This is harmless after a power failure. If the disk is faulty, publish the last "
            "messages before the restart again, with their idempotency keys. This clears after a day."
        ),
    ),
    "subscription_invalid": ProblemKind(
        "warning",
        "A subscription's record is invalid, which can stop retention.",
        "Delete it with: sprawlctl subscription delete NAME, and create it again.",
    ),
    "old_transaction": ProblemKind(
        "warning",
        "A transaction has held back readers for two minutes.",
        (
            "Find it with: sprawlctl transaction ls. Restart its producer, wait for its timeout, "
            "or run: sprawlctl transaction abort ID"
        ),
    ),
    "uploads_blocked": ProblemKind(
        "warning",
        "An open transaction delays the upload of its partitions.",
        "Wait for the transaction to end, or run: sprawlctl transaction abort ID",
    ),
    "cloud_tier_pending": ProblemKind(
        "warning",
        "The cloud tier is not yet enabled on every node.",
        "Continue the rolling restart. Uploads start once every node has the cloud tier.",
    ),
    "uploads_failing": ProblemKind(
        "warning",
        "The bucket is reachable, but the last upload step failed or the node may not write.",
        "Check the node's log and the permissions on the bucket.",
    ),
    "bucket_rule_harmful": ProblemKind(
        "warning",
        "A lifecycle rule or Object Lock applies to the cluster's objects.",
        "Exclude the prefix from the rule, and limit the stored data with topic retention instead.",
    ),
    "job_failing": ProblemKind(
        "warning",
        "A background task keeps failing, and is retried.",
        "The node retries the task. Search the node's log for its name.",
    ),
    "auth_files_differ": ProblemKind(
        "warning",
        "Nodes have different auth files or JWT settings.",
        "Give every node the same auth file and JWT settings.",
    ),
    "settings_differ": ProblemKind(
        "warning",
        "Nodes differ in a setting that must agree.",
        (
            "Give every node the same value. During the rolling restart, run: "
            "sprawlctl doctor --ignore settings_differ"
        ),
    ),
    "limit_nearly_reached": ProblemKind(
        "warning", "A node uses 80% or more of a limit.", "{remedy}"
    ),
    "quota_nearly_reached": ProblemKind(
        "warning", "A user's topics use 80% or more of a quota.", "{remedy}"
    ),
    "quota_unmeasurable": ProblemKind(
        "warning",
        "A user can publish to topics that its quota does not count.",
        "Name the user's topics with --manage, or remove its --partitions and --stored-bytes.",
    ),
    "passwords_differ": ProblemKind(
        "warning",
        "A user kept an older password for another mechanism.",
        "Replace all of them with: sprawlctl token rotate NAME --overlap 0 --password-file FILE",
    ),
    "credential_expiring": ProblemKind(
        "warning",
        "A user expires within 7 days.",
        "Find it with: sprawlctl token list. Renew it with: sprawlctl token rotate NAME --expires 90d",
    ),
    "client_certificate_expiring": ProblemKind(
        "warning",
        "A client's certificate expires within 7 days.",
        'Search the node\'s log for "client certificate". Renew it, and reconnect that client.',
    ),
}
"""The problem codes, most urgent first."""

_QUOTA_LIMITS: Final = {
    "partition_quota_percent": "partition quota",
    "storage_quota_percent": "storage quota",
}
_DISK_STATES: Final = {
    "warning": ("disk_nearly_full", "the disk tier is close to its size limit"),
    "refusing": ("disk_full", "the disk tier is at its size limit and rejects publishes"),
    "full": ("disk_full", "the file system is full"),
    "damaged": ("disk_corrupt", "part of the log is unreadable"),
}
_BUCKET_STATES: Final = {
    "unreachable": "bucket_unreachable",
    "fenced": "bucket_fenced",
    "blocked": "uploads_blocked",
    "pending": "cloud_tier_pending",
    "failing": "uploads_failing",
}


class Problem(NamedTuple):
    """A condition that needs an operator. ``node_id`` is None if it concerns no single node."""

    code: str
    severity: Severity
    node_id: str | None
    detail: str
    action: str


class SlotHealth(NamedTuple):
    """The number of slots in the cluster, and how many lack a replica or a leader."""

    total: int
    under_replicated: int
    leaderless: int


class Diagnosis(NamedTuple):
    """The health of the cluster as one node sees it. The most urgent problem is first."""

    problems: list[Problem]
    slots: SlotHealth
    unavailable_count: int


def diagnose(
    cluster: ClusterView, reports: Reports, missing_quorum: str | None, *, names_users: bool = False
) -> Diagnosis:
    """Find the problems of all members. ``missing_quorum`` is why this node has no quorum.

    With ``names_users``, the problem of a limit names its largest user.
    """
    outages = {
        m.node_id: found for m in cluster.members if (found := _member_outage_problem(m, reports))
    }
    available = set(cluster.node_ids) - outages.keys()
    loads = {name: load for name, load in reports.loads.items() if name in available}
    lagging = available & {name for load in loads.values() for name in load.lagging_followers}
    stalled = {name for name, load in loads.items() if load.is_stuck}
    # A node with stalled commits reports working links as missing.
    backing_off = {name for name, load in loads.items() if load.has_stalled_commits}
    unlinked = _missing_links(cluster, available - backing_off)
    slots = _count_slots(cluster, available, available - lagging - stalled, unlinked)
    problems = [
        *outages.values(),
        *_link_problems(unlinked),
        *_mtu_problems(cluster, loads),
        *_auth_file_problems(loads),
        *_settings_problems(loads),
        *(problem for name, load in loads.items() for problem in node_problems(name, load)),
        *(_problem("replica_lagging", "the node is far behind a leader", name) for name in lagging),
        *_limit_problems(loads, names_users=names_users),
        *_invalid_subscription_problems(loads, names_users=names_users),
    ]
    if missing_quorum or cluster.leader_id is None:
        problems.append(_problem("no_quorum", missing_quorum or "no cluster leader is known"))
    if slots.leaderless:
        detail = f"{slots.leaderless} of {slots.total} slots have no reachable leader"
        problems.append(_problem("leaderless_slots", detail))
    if slots.under_replicated:
        detail = f"{slots.under_replicated} of {slots.total} slots lack an in-sync replica"
        problems.append(_problem("under_replicated_slots", detail))
    problems.sort(key=lambda problem: (list(PROBLEMS).index(problem.code), problem.node_id or ""))
    return Diagnosis(problems, slots, len(outages))


def _problem(code: str, detail: str, node_id: str | None = None, remedy: str = "") -> Problem:
    severity, _, action = PROBLEMS[code]
    return Problem(code, severity, node_id, detail, action.format(node_id=node_id, remedy=remedy))


def expiry_problem(count: int, first_in_s: float, first_user: str | None) -> Problem:
    """Describe the credentials that expire soon. ``first_user`` is None unless it may be named."""
    subject = "a credential" if first_user is None else f"the credential of {first_user}"
    more = f", and {count - 1} more soon after" if count > 1 else ""
    return _problem(
        "credential_expiring", f"{subject} expires in {approximate_duration(first_in_s)}{more}"
    )


def unmeasurable_quota_problem(count: int, first_user: str | None) -> Problem:
    """Describe the quotas that do not count what their users store, as ``expiry_problem`` does."""
    more = f", and {count - 1} more like it" if count > 1 else ""
    detail = (
        f"the quota of {first_user or 'a user'} does not cover all topics that it may publish to"
    )
    return _problem("quota_unmeasurable", detail + more)


def _invalid_subscription_problems(
    loads: Mapping[str, Load], *, names_users: bool
) -> Iterator[Problem]:
    """Report one invalid subscription. Several nodes have each record."""
    if names := [load.invalid_subscription for load in loads.values() if load.invalid_subscription]:
        subject = f"subscription {min(names)}" if names_users else "a subscription"
        detail = f"{subject} has an invalid record, so it does not run and can block retention"
        yield _problem("subscription_invalid", detail)


def password_problem(count: int, first_user: str | None, older: Sequence[str]) -> Problem:
    """Describe the users that kept ``older`` secrets when one of their passwords was replaced."""
    subject = "a user" if first_user is None else f"user {first_user}"
    more = f" (and {count - 1} more users)" if count > 1 else ""
    detail = f"{subject} has a new password, but its older {' and '.join(older)} secret still works"
    return _problem("passwords_differ", detail + more)


def _auth_file_problems(loads: Mapping[str, Load]) -> Iterator[Problem]:
    nodes_by_digest: dict[str, list[str]] = {}
    for name in sorted(loads):
        nodes_by_digest.setdefault(loads[name].rules_digest, []).append(name)
    if len(nodes_by_digest) > 1:
        groups = " / ".join(", ".join(names) for names in nodes_by_digest.values())
        yield _problem(
            "auth_files_differ", f"these groups of nodes have different auth files: {groups}"
        )


def _settings_problems(loads: Mapping[str, Load]) -> Iterator[Problem]:
    reported = {
        name: own for name in sorted(loads) if (own := loads[name].shared_settings) is not None
    }
    differences = []
    for flag in sorted({flag for own in reported.values() for flag in own}):
        nodes_by_value: dict[str, list[str]] = {}
        for name, own in reported.items():
            nodes_by_value.setdefault(own.get(flag, "the default"), []).append(name)
        if len(nodes_by_value) > 1:
            groups = (f"{value} on {', '.join(names)}" for value, names in nodes_by_value.items())
            differences.append(f"-{flag} is {' but '.join(groups)}")
    if differences:
        yield _problem("settings_differ", "; ".join(differences))


def _limit_problems(loads: Mapping[str, Load], *, names_users: bool) -> Iterator[Problem]:
    """Report each node's limits. A quota applies to the whole cluster, so it is reported once."""
    quotas: dict[str, Problem] = {}
    for node_id, load in loads.items():
        for warning in load.limit_warnings:
            detail = _describe_usage(warning, names_user=names_users)
            if warning.name in _QUOTA_LIMITS:
                quotas[warning.name] = _problem(
                    "quota_nearly_reached", detail, None, warning.remedy
                )
            else:
                yield _problem("limit_nearly_reached", detail, node_id, warning.remedy)
    yield from quotas.values()


def _describe_usage(warning: LimitWarning, *, names_user: bool) -> str:
    percent = 100 * warning.used // warning.maximum
    if warning.name in _QUOTA_LIMITS:
        detail = f"{_QUOTA_LIMITS[warning.name]} is {percent}% used"
    else:
        detail = f"{warning.name} is {percent}% used ({warning.used} of {warning.maximum})"
    if warning.user and names_user:
        detail += f"; the largest user is {warning.user}"
    elif warning.user:
        detail += "; an admin credential sees the largest user"
    return detail


def _member_outage_problem(member: MemberView, reports: Reports) -> Problem | None:
    node = f"the node at {format_address(member.host, member.port)}"
    if member.liveness in ("dead", "left"):
        return _problem("node_down", f"{node} is down", member.node_id)
    if member.node_id not in reports.responsive:
        return _problem("node_unresponsive", f"{node} does not respond", member.node_id)
    return None


def _missing_links(cluster: ClusterView, available: set[str]) -> dict[str, set[str]]:
    """Map each available node to the available peers without a link to it, as either reports."""
    unlinked: dict[str, set[str]] = {name: set() for name in available}
    for member in cluster.members:
        for peer in member.unreachable & available if member.node_id in available else ():
            unlinked[member.node_id].add(peer)
            unlinked[peer].add(member.node_id)
    return unlinked


def _link_problems(unlinked: Mapping[str, set[str]]) -> Iterator[Problem]:
    """Report each missing link once, on the node with the lower id."""
    for name, peers in unlinked.items():
        if later := sorted(peer for peer in peers if peer > name):
            yield _problem("link_down", f"the node has no link to {', '.join(later)}", name)


def _mtu_problems(cluster: ClusterView, loads: Mapping[str, Load]) -> Iterator[Problem]:
    """Report each path that drops large packets once, on the end that has more such paths."""
    # A paused process also accepts connections without responding, but it does not gossip.
    alive = {member.node_id for member in cluster.members if member.liveness == "alive"}
    paths: dict[str, set[str]] = {}
    for name, load in loads.items():
        for peer in alive.intersection(load.mtu_failures):
            paths.setdefault(peer, set()).add(name)
            paths.setdefault(name, set()).add(peer)
    for name in sorted(paths, key=lambda name: (-len(paths[name]), name in loads, name)):
        if peers := ", ".join(sorted(paths.pop(name) & paths.keys())):
            detail = f"small packets pass between the node and {peers}, but full-sized ones do not"
            yield _problem("mtu_mismatch", detail, name)


def node_problems(node_id: str, load: Load) -> Iterator[Problem]:
    """Yield the problems that a node reports about itself, except for its limits."""
    # A full disk also stops a node from leading, and has its own problem code.
    if load.is_stuck and load.disk_state not in ("refusing", "full"):
        detail = (
            "the node cannot lead: its disk hangs or lacks space, its clock is wrong "
            "or it is resynchronizing"
        )
        yield _problem("node_stalled", detail, node_id)
    if load.has_stalled_commits:
        detail = (
            "the node gave up its slots: it committed nothing although its followers were healthy"
        )
        yield _problem("commits_stalled", detail, node_id)
    if load.clock and load.clock.fault:
        detail, remedy = load.clock.describe_fault()
        yield _problem("clock_suspect", detail, node_id, remedy)
    if load.blocked_slots:
        detail = (
            f"{load.blocked_slots} slots have no leader: the node's log is corrupt or incomplete, "
            "and no other replica is known to have all acknowledged messages"
        )
        yield _problem("log_corrupt", detail, node_id)
    details = dict(load.problems)
    if load.lost_ranges:
        losses = _describe_loss(load.lost_ranges), details.get("data_lost")
        details["data_lost"] = "; ".join(filter(None, losses))
    # A newer node may report codes that this one does not know.
    yield from (_problem(code, text, node_id) for code, text in details.items() if code in PROBLEMS)
    if load.disk_state in _DISK_STATES and not (load.lost_ranges and load.disk_state == "damaged"):
        yield _problem(*_DISK_STATES[load.disk_state], node_id)
    if load.disk_state in ("ok", "damaged") and load.disk_percent >= VOLUME_WARN_PERCENT:
        detail = f"the data volume is {load.disk_percent:.0f}% full"
        yield _problem("disk_nearly_full", detail, node_id)
    if load.disk_full_in_s and load.disk_state not in ("refusing", "full"):
        left = approximate_duration(load.disk_full_in_s)
        detail = f"at its current growth, the disk tier rejects publishes in about {left}"
        yield _problem("disk_filling", detail, node_id)
    if load.oldest_transaction_s >= TRANSACTION_AGE_WARN_S:
        detail = (
            f"a transaction has been open for {load.oldest_transaction_s:.0f} s, "
            "and holds back the readers of its partitions"
        )
        yield _problem("old_transaction", detail, node_id)
    expires_at_s = load.certificate_expires_at_s
    if expires_at_s is not None and expires_at_s * SECOND_NS <= load.node_time_ns:
        detail = "a TLS certificate of the node has expired, so new connections fail"
        yield _problem("certificate_expired", detail, node_id)
    if load.bucket_state in _BUCKET_STATES:
        yield _problem(_BUCKET_STATES[load.bucket_state], load.bucket_error, node_id)
    for task in load.failing_tasks:
        # A newer node may have tasks that this one does not know.
        purpose = f"; this task {TASKS[task.name].purpose}" if task.name in TASKS else ""
        yield _problem("job_failing", f"{task.name} fails with {task.error}{purpose}", node_id)


def _describe_loss(ranges: Sequence[tuple[int, int, int, int]]) -> str:
    named = [
        f"topic id {topic_id_text(topic_id)} partition {partition} "
        + (f"offset {first}" if end == first + 1 else f"offsets {first} to {end - 1}")
        for topic_id, partition, first, end in ranges[:_LOSSES_NAMED_MAX]
    ]
    more = " and more, which GET /v1/tiers lists" if len(ranges) > len(named) else ""
    return f"no intact copy remains of {', '.join(named)}{more}"


def _count_slots(
    cluster: ClusterView, available: set[str], healthy: set[str], unlinked: Mapping[str, set[str]]
) -> SlotHealth:
    if cluster.table is None:
        return SlotHealth(SLOTS_COUNT, 0, 0 if cluster.leader_id else SLOTS_COUNT)
    names, groups = cluster.table.members, cluster.table.groups()
    storage_nodes = {index for (_, _, replicas, _), _ in groups for index in replicas}
    wanted = min(replication_factor(cluster.placement) or REPLICAS_WANTED_COUNT, len(storage_nodes))
    under_replicated = leaderless = 0
    for (leader, _, replicas, in_sync), slots in groups:
        synced = {names[index] for bit, index in enumerate(replicas) if in_sync >> bit & 1}
        if leader is not None:
            synced.difference_update(unlinked.get(names[leader], ()))
        if len(synced & healthy) < wanted:
            under_replicated += len(slots)
        if leader is None or names[leader] not in available:
            leaderless += len(slots)
    return SlotHealth(SLOTS_COUNT, under_replicated, leaderless)
