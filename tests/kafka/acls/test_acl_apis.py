"""The APIs for ACLs and SCRAM credentials. ``differential`` compares the verdicts with Kafka's."""

from contextlib import ExitStack

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import ACLS_PER_USER_MAX
from tests.support.kafka import acls
from tests.support.kafka.deployment import unique
from tests.support.kafka.nodes import connect, kafka_port
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.transactions import Transactor
from tests.support.kafka.wire import batch, error_codes
from tests.support.polling import until


def can_log_in(node, user, password):
    with connect(node) as wire:
        return not ScramClient(user, password).login(wire).error_code


def test_changes_reach_open_connections_on_every_node(secured):
    user = secured.user()
    secured.call("PUT", f"/v1/topics/{user.name}")
    with ExitStack() as stack:
        admin = stack.enter_context(secured.kafka())
        wires = [stack.enter_context(secured.kafka(user.token, one)) for one in secured.nodes]

        def results():
            return {one.produce(user.name, batch(b"x")).error_code for one in wires}

        assert results() == {ErrorCode.topic_authorization_failed}
        acls.create_acls(admin, "*", f"allow write topic {user.name}")
        until(lambda: results() - {ErrorCode.not_leader_or_follower} == {ErrorCode.none})
        assert len(acls.delete_acls(admin, principal_filter="User:*")) == 1
        until(lambda: results() == {ErrorCode.topic_authorization_failed})


def test_a_transaction_runs_with_only_acls_and_is_aborted_without_them(secured):
    user = secured.user("allow write topic @", "allow write transactional_id @:*")
    secured.call("PUT", f"/v1/topics/{user.name}")
    producer = Transactor(map(kafka_port, secured.nodes), name=f"{user.name}:1", token=user.token)
    assert not producer.started().send(user.name, "x")
    assert len(user.request("GET", "/v1/transactions").json()["transactions"]) == 1
    user.grant("deny write transactional_id @:1")
    assert producer.send(user.name, "y") == ErrorCode.transactional_id_authorization_failed
    until(lambda: not secured.call("GET", "/v1/transactions")["transactions"])


def test_invalid_bindings_fail_alone(secured):
    valid = acls.creation(name := unique("u"), "allow read topic t")
    invalid = {
        "host": {"host": "127.0.0.1"},
        "User:NAME": {"principal": "Group:a"},
        "auth file": {"principal": "User:ops"},
        "resource name": {"resource_name": ""},
        "Operation": {"operation": 1},
        "kafka-cluster": {"resource_type": 4},
    }
    with secured.kafka() as wire:
        creations = [valid, valid, *(valid | one for one in invalid.values())]
        results = wire.call(acls.CREATE_ACLS, 3, {"creations": creations}).results
        assert not error_codes(results[:2])
        for cause, result in zip(invalid, results[2:], strict=True):
            assert result.error_code == ErrorCode.invalid_request and cause in result.error_message
        assert len(acls.describe_acls(wire, principal_filter=f"User:{name}")) == 1
    until(
        lambda: any(
            "create_acl" in line and name in line
            for line in secured.nodes[-1].log.read_text().splitlines()
        )
    )


def test_the_largest_set_of_bindings_is_described_and_forwarded(secured):
    user = secured.user(*(f"allow all topic @.{n:045}" for n in range(ACLS_PER_USER_MAX)))
    assert user.status("POST", f"/v1/topics/@.{7:045}/messages", a=1) == 201
    long_names = [acls.creation("long", f"allow read group {n:01000}") for n in range(300)]
    with secured.kafka() as wire:
        for creations in ([acls.creation(user.name, "allow read topic t")], long_names):
            response = wire.call(acls.CREATE_ACLS, 3, {"creations": creations})
            assert error_codes(response) == {ErrorCode.policy_violation}
        for version in (1, 3):
            found = acls.describe_acls(wire, version, principal_filter=f"User:{user.name}")
            assert len(found) == ACLS_PER_USER_MAX


def test_passwords_are_set_replaced_and_deleted(secured):
    name, node = unique("u"), secured.nodes[0]
    deletion = {"deletions": [{"name": name, "mechanism": 1}]}
    with secured.kafka() as wire:
        for password in ("first", "second"):
            assert not acls.set_password(wire, name, password)
            assert can_log_in(node, name, password)
        assert not can_log_in(node, name, "first")
        for change in ({"iterations": 1}, {"salt": b""}, {"salted_password": b"x"}, {"name": "*"}):
            response = wire.call(
                acls.ALTER_SCRAM, 0, {"upsertions": [acls.upsertion(name, "x") | change]}
            )
            assert error_codes(response) == {ErrorCode.unacceptable_credential}
        assert not error_codes(wire.call(acls.ALTER_SCRAM, 0, deletion))
        assert not can_log_in(node, name, "second")
        assert error_codes(wire.call(acls.ALTER_SCRAM, 0, deletion)) == {
            ErrorCode.resource_not_found
        }


def test_alter_on_the_cluster_does_not_lead_to_the_admin_right(secured):
    user, admin = secured.user("allow all cluster kafka-cluster"), secured.user(admin=True)
    with secured.kafka(user.token) as wire:
        assert not acls.set_password(wire, unique("u"), "x")
        assert acls.set_password(wire, admin.name, "x") == ErrorCode.cluster_authorization_failed
        assert acls.set_password(wire, "ops", "x") == ErrorCode.invalid_request
    assert user.status("PATCH", "/v1/users/@", admin=True) == 403
