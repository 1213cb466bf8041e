"""A transactional id belongs to a credential, and its topics and groups need their own rights."""

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.kafka.deployment import deploy, unique
from tests.support.kafka.transactions import LIST, WRITE_MARKERS, Transactor, ports_of

PRINCIPALS = (
    Principal("root", admin=True),
    Principal("app", publish=("orders",), read=("orders",), subscriptions=("team-*",)),
    Principal("other", publish=("orders",)),
    Principal("reader", read=("orders",), subscriptions=("*",)),
    Principal("team-reader", read=("orders",), subscriptions=("team-*",)),
    Principal("observer", describe=("orders",)),
)
DENIED = ErrorCode.transactional_id_authorization_failed


@pytest.fixture(scope="module")
def client(nodes_count, tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    tokens = {one.name: create_token(folder / "auth", one) for one in PRINCIPALS}
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    with deploy(folder, nodes_count, authFile=folder / "auth", clusterSecretFile=secret) as sprawl:
        sprawl.http.headers["Authorization"] = f"Bearer {tokens['root']}"
        for topic in ("orders", "secret"):
            sprawl.call("PUT", f"/v1/topics/{topic}", json={}).raise_for_status()
        ports = ports_of(sprawl.nodes)
        yield lambda user, **options: Transactor(ports, token=tokens[user], **options)


def test_another_credential_cannot_use_or_see_an_id(client):
    owner = client("app").started()
    other = client("other", name=owner.name)
    other.producer = owner.producer
    assert other.init() == other.produce("orders", "x") == other.add("orders") == DENIED
    assert not owner.send("orders", "a")
    assert other.abort() == other.describe().error_code == DENIED
    other.ports = owner.ports = [other.port]
    for caller in (other, owner):
        listed = {one.transactional_id for one in caller.ask(LIST, 0, {}).transaction_states}
        assert (owner.name in listed) is (caller is owner)
    assert not owner.commit()
    # The id stays with its owner after an admin has fenced it.
    client("root", name=owner.name).started()
    assert other.init() == DENIED and not owner.init()


@pytest.mark.parametrize("version", [1, 2])
def test_another_publisher_cannot_add_records_to_an_open_transaction(client, version):
    owner, value = client("app", version=version).started(), unique("v")
    assert not owner.send("orders", f"{value}-first")
    for name, code in ((owner.name, DENIED), (None, ErrorCode.invalid_producer_id_mapping)):
        other = client("other", version=version, name=name)
        if name is None:
            other.started()
        other.producer, other.sequences = owner.producer, owner.sequences.copy()
        assert other.produce("orders", f"{value}-foreign") == code
    # Each request has a new connection.
    assert not owner.produce("orders", f"{value}-second") and not owner.commit()
    stored = [one for one in owner.read("orders") if one.startswith(value)]
    assert stored == [f"{value}-first", f"{value}-second"]


def test_an_id_needs_a_right_to_write_and_no_grant_to_others(client):
    assert client("observer").init() == DENIED
    assert client("other", name=unique("team-")).init() == DENIED
    assert not client("app", name=unique("team-")).init()


@pytest.mark.parametrize("version", [1, 2])
def test_topics_and_groups_need_their_own_rights(client, version):
    producer = client("app", version=version).started()
    assert producer.send("secret", "x") == ErrorCode.topic_authorization_failed
    assert producer.commit_offset("foreign", "orders", 1) == ErrorCode.group_authorization_failed
    assert producer.commit_offset("team-a", "secret", 1) == ErrorCode.topic_authorization_failed
    assert not producer.commit_offset("team-a", "orders", 1) and not producer.commit()
    marker = producer.identity() | {"topics": [{"name": "orders", "partition_indexes": [0]}]}
    (result,) = producer.ask(WRITE_MARKERS, 1, {"markers": [marker]}).markers
    assert result.topics[0].partitions[0].error_code == ErrorCode.cluster_authorization_failed


def test_a_read_only_credential_cannot_keep_a_publisher_from_its_id(client):
    assert client("reader").init() == client("team-reader").init() == DENIED
    reader = client("team-reader", name=unique("team-")).started()
    assert not reader.commit_offset("team-r", "orders", 1) and not reader.commit()
    publisher = client("app", name=reader.name).started()
    assert not publisher.send("orders", "a")
    assert reader.init() == DENIED
    assert not publisher.commit()
