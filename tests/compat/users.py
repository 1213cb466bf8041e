"""Write and check the users, ACLs and quotas that 0.5.0 stores in the cluster.

The other checks send no credentials, so authentication is on only while these functions run.
"""

from sprawl.kafka.errors import ErrorCode
from tests.compat.cases import DEADLINE_S, call
from tests.compat.deployment import assert_matches
from tests.support.api.calls import retry_unavailable
from tests.support.kafka.acls import create_acls, describe_acls
from tests.support.kafka.nodes import connect
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.teams import logged_in
from tests.support.polling import until
from tests.support.security.users import login_status, send

_PASSWORD = "correct horse"
_QUOTAS = {
    "requests_per_s": 500,
    "publish_bytes_per_s": 10_000_000,
    "read_bytes_per_s": 20_000_000,
    "connections": 50,
    "partitions": 3,
    "stored_bytes": 1_000_000_000,
}


def _call(node, token, method, path, body=None):
    return call(node, method, path, body, headers={"Authorization": f"Bearer {token}"})


def _status(node, token, method, path, body=None):
    return retry_unavailable(lambda: send(node, token, method, path, body)).status_code


def _acls(node, admin):
    with logged_in(node, admin) as wire:
        return [list(binding) for binding in describe_acls(wire)]


def _details(node, admin, name):
    user = _call(node, admin, "GET", f"/v1/users/{name}")
    del user["usage"]
    return user


def write(node, admin):
    """Store the users with the token ``admin``, and return what ``check`` expects."""

    def create(name, **fields):
        return _call(node, admin, "POST", "/v1/users", {"name": name, **fields}).get("token")

    until(lambda: login_status(node, admin) == 200)
    rights = {right: ["team.>"] for right in ("publish", "read", "manage")}
    tokens = {
        "team": create("team", quotas=_QUOTAS, expires="2099-01-01", **rights),
        "acls": create("acls"),
        "previous": create("rotated", monitor=True),
        "revoked": create("revoked", admin=True),
    }
    create("billing", password=_PASSWORD, read=["orders"])
    rotation = {"overlap_s": DEADLINE_S}
    tokens["rotated"] = _call(node, admin, "POST", "/v1/users/rotated:rotate", rotation)["token"]
    _call(node, admin, "DELETE", "/v1/users/revoked")
    with logged_in(node, admin) as wire:
        create_acls(wire, "acls", "allow write topic team.*", "deny write topic team.private")
    for topic in ("team.public", "team.private"):
        _call(node, admin, "PUT", f"/v1/topics/{topic}", {"partitions": 1})
    names = ("team", "acls", "rotated", "billing")
    details = {name: _details(node, admin, name) for name in names}
    return {"tokens": tokens, "details": details, "acls": _acls(node, admin)}


def check(node, admin, expected):
    """Check that each user has its settings, and that the node enforces them."""
    tokens = expected["tokens"]
    until(lambda: login_status(node, tokens["team"]) == 200)
    for name, details in expected["details"].items():
        assert_matches(_details(node, admin, name), details, name)
    logins = {name: _status(node, token, "GET", "/v1/whoami") for name, token in tokens.items()}
    assert logins == dict.fromkeys(tokens, 200) | {"revoked": 401}
    for password, code in ((_PASSWORD, "none"), ("wrong", "sasl_authentication_failed")):
        with connect(node) as wire:
            assert ScramClient("billing", password).login(wire).error_code == ErrorCode[code]

    assert _acls(node, admin) == expected["acls"]
    for user, topic, status in (
        ("acls", "team.public", 201),
        ("acls", "team.private", 403),
        ("team", "team.private", 201),
        ("team", "orders", 403),
    ):
        found = _status(node, tokens[user], "POST", f"/v1/topics/{topic}/messages", "text")
        assert found == status, (user, topic)

    # The two frozen topics count against the quota of three partitions.
    until(lambda: _call(node, admin, "GET", "/v1/users/team")["usage"]["partitions"] == 2)
    for partitions, status in ((2, 429), (1, 201)):
        config = {"partitions": partitions}
        assert _status(node, tokens["team"], "PUT", "/v1/topics/team.new", config) == status
