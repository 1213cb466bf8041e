"""The cluster's health in the forms that responses and metrics use. Nothing waits for a peer."""

import time

from sprawl.broker.local_broker import LocalBroker
from sprawl.cluster.diagnosis import (
    Diagnosis,
    diagnose,
    expiry_problem,
    password_problem,
    unmeasurable_quota_problem,
)
from sprawl.cluster.load import Reports
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.security import rights
from sprawl.security.principal import Principal
from sprawl.security.user_index import Expiring


def health_fields(broker: LocalBroker, principal: Principal | None) -> dict[str, object]:
    """Return the response fields ``problems`` and ``slots``, which need the monitor right."""
    found = _diagnose(broker, names_users=rights.is_admin(principal))
    count, first = _expiring_users(broker)
    if first is not None:
        at_s, name = first
        shown = name if rights.is_admin(principal) else None
        found.problems.append(expiry_problem(count, max(at_s - time.time(), 1), shown))
    if broker.authenticator and (users := broker.authenticator.topic_quotas.unmeasurable_users):
        shown = next(iter(users)) if rights.is_admin(principal) else None
        found.problems.append(unmeasurable_quota_problem(len(users), shown))
    if (rules := broker.authenticator) is not None and (names := rules.users_with_older_secrets):
        shown = min(names) if rights.is_admin(principal) else None
        older = rules.users[min(names)].older_secrets
        found.problems.append(password_problem(len(names), shown, older))
    return {"problems": [one._asdict() for one in found.problems], "slots": found.slots._asdict()}


def health_gauges(broker: LocalBroker) -> dict[str, int]:
    """Return the cluster-wide gauges by metric name."""
    found, rules = _diagnose(broker), broker.authenticator
    return {
        "cluster_members": len(broker.view.cluster.members),
        "cluster_feature_level": broker.view.cluster.feature_level,
        "supported_feature_level": SUPPORTED_FEATURE_LEVEL,
        "cluster_unavailable_members": found.unavailable_count,
        "cluster_has_quorum": int(all(one.code != "no_quorum" for one in found.problems)),
        "under_replicated_slots": found.slots.under_replicated,
        "leaderless_slots": found.slots.leaderless,
        "auth_files_differ": int(any(one.code == "auth_files_differ" for one in found.problems)),
        "expiring_credentials": _expiring_users(broker).users_count,
        "failing_schedules": sum(
            bool(one.error) for one in broker.slot_state.schedules.by_name.values()
        ),
        "users_unavailable": int(rules is not None and not rules.has_current_users),
    }


def _expiring_users(broker: LocalBroker) -> Expiring:
    rules = broker.authenticator
    return Expiring(0, None) if rules is None else rules.expiring_users()


def _diagnose(broker: LocalBroker, *, names_users: bool = False) -> Diagnosis:
    cluster, peers = broker.view.cluster, broker.peers
    if peers is None:
        return diagnose(cluster, Reports({}, frozenset(cluster.node_ids)), None)
    return diagnose(cluster, peers.reports(), peers.missing_quorum, names_users=names_users)
