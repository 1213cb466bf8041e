"""Change the rights, token and quotas of a user, and send requests that it has no right to."""

from dataclasses import replace

from sprawl.security.rules import generate_token
from tests.accounting.context import Context, NotApplicable
from tests.accounting.kafka_client import KafkaClient
from tests.accounting.model import Violation
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.support.kafka import acls

Request = tuple[str, str, object]


def change_user(context: Context, method: str, path: str, body: object, **options: object) -> None:
    """Send a change as the admin, and wait until every node has applied it."""
    context.admin.call(method, path, body, **options)
    for node in context.deployment.running:
        context.deployment.call("GET", context.user.path, node=node)


@operation(1.5, Uses.USER | Uses.NODES, Needs.AUTHENTICATION, in_rollback_test=False)
def revoke_right(context: Context) -> None:
    """Revoke one of the user's rights, check that it is gone, and grant it again."""
    _require_token(context)
    user = context.user
    right = context.choose(["publish", "read", "manage"])
    context.log(right)
    change_user(context, "PATCH", user.path, {right: []})
    _expect_status(context, _requests_to(context)[right], 403)
    change_user(context, "PATCH", user.path, {right: user.rights[right]})


@operation(1, Uses.USER | Uses.NODES, Needs.AUTHENTICATION, in_rollback_test=False)
def rotate_token(context: Context) -> None:
    """Replace the user's token. It keeps its leases, subscriptions and idempotency keys."""
    _require_token(context)
    old_client, token = context.client, generate_token()
    change_user(context, "POST", f"{context.user.path}:rotate", {"token": token, "overlap_s": 0})
    context.user.token = token
    if (response := old_client.request("GET", "/v1/whoami")).status_code != 401:
        raise Violation(f"the old token got {response.text}")


@operation(1, Uses.USER | Uses.NODES, Needs.AUTHENTICATION, in_rollback_test=False)
def exceed_quota(context: Context) -> None:
    """Lower the user's storage quota until it rejects a publish. Other users are not affected."""
    _require_token(context)
    user = context.user
    topic = context.choose([one for one in context.model.live_topics if one.readable])
    context.make_writable(topic)
    change_user(context, "PATCH", user.path, {"quotas": {"stored_bytes": 1}})
    # Nodes exchange their usage every two seconds.
    context.sleep(5)
    # A rejected transaction can leave an abort marker.
    context.model.has_transactions = True
    message = {"topic": topic.name, "payload": "rejected", "key": "a"}
    request = "POST", "/v1/transactions", {"messages": [message]}
    if not all(one.removable_by for one in topic.readable):
        _expect_status(context, [request], 507)
    quotas = {"stored_bytes": user.quotas.get("stored_bytes", 1 << 40)}
    change_user(context, "PATCH", user.path, {"quotas": quotas})
    context.sleep(5)


@operation(1.5, Uses.PRODUCER, Needs.AUTHENTICATION, in_rollback_test=False)
def use_foreign_names(context: Context) -> None:
    """Send requests for another user's topics, subscriptions and groups. All must be rejected."""
    _require_token(context)
    requests = _requests_to(context.choose(context.neighbors))
    chosen = context.choose_some([one for rows in requests.values() for one in rows])
    _expect_status(context, chosen, 403, "isolation")


@operation(1, Uses.USER | Uses.NODES | Uses.ALONE, Needs.AUTHENTICATION, in_rollback_test=False)
def read_foreign_dead_letters(context: Context) -> None:
    """Grant a prefix that matches another user's dead-letter topics. They must stay closed."""
    _require_token(context)
    owner = context.choose(context.neighbors)
    subscription = context.choose(
        [one for one in owner.model.subscriptions if "dead_letter" not in one.config]
    )
    granted = {right: [owner.user.qualify("*", "-")] for right in ("publish", "read", "manage")}
    change_user(context, "PATCH", context.user.path, granted | {"mode": "add"})
    topic = f"/v1/topics/{subscription.name}.dead"
    requests: list[Request] = [
        ("GET", f"{topic}/messages", None),
        ("POST", f"{topic}/messages", "forged"),
        ("POST", f"{topic}:purge", {}),
    ]
    _expect_status(context, requests, 403, "isolation")
    restored = {right: context.user.rights[right] for right in granted}
    change_user(context, "PATCH", context.user.path, restored)


@operation(1, Uses.USER | Uses.NODES, Needs.AUTHENTICATION, in_rollback_test=False)
def deny_unrelated_topic(context: Context) -> None:
    """Add denials for ``User:*`` on an unused topic, and remove them. The user can still read."""
    _require_token(context)
    topic, name = context.choose(context.model.live_topics), f"unused.{context.step_id}"
    # A large set of bindings is forwarded differently.
    count = context.choose([1, 40])
    admin = KafkaClient(replace(context, user=replace(context.user, token=None)))
    creations = [acls.creation("*", f"deny all topic {name}")]
    creations += [acls.creation("*", f"deny read topic {name}.{at}") for at in range(1, count)]
    admin.change_acls(acls.CREATE_ACLS, {"creations": creations})
    context.client.read_all(f"{topic.path}/messages")
    names = [one["resource_name"] for one in creations]
    filters = [acls.ANY_ACL | {"resource_name_filter": one} for one in names]
    admin.change_acls(acls.DELETE_ACLS, {"filters": filters})
    # An open connection gets its new rights at the next check of its session.
    context.sleep(2)


@operation(0.5, Uses.USER | Uses.NODES, Needs.AUTHENTICATION, in_rollback_test=False)
def revoke_by_token(context: Context) -> None:
    """Revoke the user by its token, and create it again. It keeps its subscriptions."""
    _require_token(context)
    user, old_client, token = context.user, context.client, generate_token()
    response = context.admin.request("DELETE", f"/v1/users/{user.token}")
    if response.is_error and not (response.status_code == 404 and context.admin.was_retried):
        raise Violation(f"the revocation failed: {response.text}")
    body = {"name": user.name, "token": token, "quotas": user.quotas, **user.rights}
    change_user(context, "POST", "/v1/users", body)
    user.token = token
    if (response := old_client.request("GET", "/v1/whoami")).status_code != 401:
        raise Violation(f"the revoked token got {response.text}")


def _require_token(context: Context) -> None:
    if context.user.token is None:
        raise NotApplicable


def _requests_to(owner: Context) -> dict[str, list[Request]]:
    """Return requests that would change or show what a user owns, by the right that they need."""
    topic, subscription = (
        f"/v1/topics/{next(iter(owner.user.topics))}",
        owner.model.subscriptions[0],
    )
    message = {"topic": topic.rpartition("/")[2], "payload": "rejected", "key": "a"}
    return {
        "publish": [
            ("POST", f"{topic}/messages", "rejected"),
            ("POST", "/v1/transactions", {"messages": [message]}),
        ],
        "read": [
            ("GET", f"{topic}/messages", None),
            ("POST", f"{subscription.path}:pull", {}),
            ("POST", f"{subscription.path}:seek", {"from": "latest"}),
            ("POST", f"{subscription.path}:purge-dead-letters", {}),
            ("GET", f"{subscription.path}/dead-letters", None),
            ("DELETE", subscription.path, None),
        ],
        "manage": [
            ("PUT", topic, {"retention": {"count": 1}}),
            ("POST", f"{topic}:purge", {}),
            ("DELETE", topic, None),
        ],
    }


def _expect_status(
    context: Context, requests: list[Request], status: int, invariant: str = "requests"
) -> None:
    for method, path, body in requests:
        response = context.client.request(method, path, json=body)
        if response.status_code != status:
            detail = f"{method} {path} got {response.status_code}, not {status}: {response.text}"
            raise Violation(detail, invariant)
