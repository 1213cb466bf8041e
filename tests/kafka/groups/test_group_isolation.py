"""One credential cannot see, block or slow down another team's consumer groups."""

import re
import struct
from datetime import timedelta

import pytest

from sprawl import limits
from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token, revoke_token
from sprawl.security.principal import Principal
from tests.kafka.groups import client as api
from tests.support.kafka.acls import create_acls
from tests.support.kafka.deployment import deploy, eventually, unique, wait_for_balance
from tests.support.kafka.transactions import Transactor, ports_of
from tests.support.kafka.wire import LIST_OFFSETS

ORDERS = ("orders.*",)
PRINCIPALS = (
    Principal("root", admin=True),
    Principal("app", read=ORDERS, publish=ORDERS),
    Principal("wide", read=("orders.*", "secret.*")),
    Principal("wide-grantee", read=("orders.*", "secret.*"), subscriptions=("*",)),
    Principal("any-name", read=("other.*",), subscriptions=("*",)),
    Principal("team", read=ORDERS, subscriptions=("team-*",)),
    Principal("leaver", read=ORDERS),
)
DENIED = ErrorCode.group_authorization_failed


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def shared(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("isolation")
    auth = folder / "auth"
    tokens = {one.name: create_token(auth, one) for one in PRINCIPALS}
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    with deploy(folder, request.param, authFile=auth, clusterSecretFile=secret) as sprawl:
        sprawl.auth, sprawl.tokens = auth, tokens
        sprawl.http.headers.update(bearer(sprawl, "root"))
        if request.param > 1:
            wait_for_balance(sprawl)  # The clients here do not follow a coordinator that moves.
        for topic in ("orders.eu", "secret.pay"):
            create(sprawl, topic)
        # The first group moves all groups to the leaders of their own slots.
        sprawl.call("PUT", "/offsets/orders.eu/first", json={"offset": 0}).raise_for_status()
        yield sprawl


@pytest.fixture
def sprawl(shared):
    with shared.clients:
        yield shared


def bearer(sprawl, user):
    return {"Authorization": f"Bearer {sprawl.tokens[user]}"}


def create(sprawl, topic):
    sprawl.call("PUT", f"/v1/topics/{topic}", json={}).raise_for_status()
    await_listing(sprawl, topic, is_listed=True)


def await_listing(sprawl, topic, *, is_listed):
    def is_current(node):
        names = [one["name"] for one in sprawl.get("/v1/topics", node)["topics"]]
        return (topic in names) == is_listed

    eventually(lambda: all(map(is_current, sprawl.nodes)))


def connect(sprawl, user, group, **fields):
    """Log in at the group's coordinator."""

    def attempt():
        for node in sprawl.nodes:
            client = sprawl.clients.enter_context(
                api.Client(sprawl, 9, node, group_id=group, **fields)
            )
            assert not client.login(sprawl.tokens[user]).error_code
            if client.ask(api.HEARTBEAT).error_code != ErrorCode.not_coordinator:
                return client
        return None

    return eventually(attempt)


def string(text):
    return struct.pack(">H", len(text)) + text.encode()


def consumer(*topics):
    metadata = struct.pack(">HI", 0, len(topics)) + b"".join(map(string, topics))
    return {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": metadata}]}


def join(client, assignment=b""):
    joined = client.receive(*client.start_join())
    assert not joined.error_code
    me, generation = {"member_id": joined.member_id}, joined.generation_id
    client.fields |= me | {"generation_id": generation, "generation_id_or_member_epoch": generation}
    assert not client.ask(api.SYNC, assignments=[me | {"assignment": assignment}]).error_code
    return me


def commit(client, topic):
    topics = [{"name": topic, "partitions": [{"committed_offset": 0}]}]
    fields = {"generation_id_or_member_epoch": -1} | client.fields | {"topics": topics}
    return client.ask(api.COMMIT, **fields).topics[0].partitions[0].error_code


def fetched_topics(client):
    wanted = [{"group_id": client.fields["group_id"], "topics": None}]
    (group,) = client.ask(api.FETCH, groups=wanted).groups
    assert not group.error_code
    return [topic.name for topic in group.topics]


def listed(client):
    return [one.group_id for one in client.ask(api.LIST).groups]


def audited(sprawl, pattern):
    return any(re.search(pattern, node.log) for node in sprawl.nodes)


@pytest.mark.parametrize("user", ["wide", "any-name"])
def test_a_group_without_topics_belongs_to_its_owner(sprawl, user):
    name = unique("connect-")
    worker, other = connect(sprawl, "app", name), connect(sprawl, user, name)
    me, path = join(worker), f"/v1/consumer-groups/{name}"
    for _ in ("with a member", "empty"):
        assert name in listed(worker)
        assert name not in listed(other)
        assert other.ask(api.DESCRIBE, groups=[name]).groups[0].error_code == DENIED
        assert other.ask(api.JOIN).error_code == DENIED
        assert other.ask(api.LEAVE, members=[me]).error_code == DENIED
        assert commit(other, "secret.pay") == DENIED
        for method in ("GET", "DELETE"):
            assert sprawl.call(method, path, headers=bearer(sprawl, user)).status_code == 403
        assert not worker.ask(api.LEAVE, members=[me]).error_code
    assert sprawl.call("DELETE", path, headers=bearer(sprawl, "app")).status_code == 204


def test_a_granted_name_cannot_be_taken(sprawl):
    name = unique("team-")
    for user in ("wide", "any-name"):
        other = connect(sprawl, user, name, **consumer("secret.pay"))
        assert other.ask(api.JOIN).error_code == commit(other, "secret.pay") == DENIED
    assert not commit(connect(sprawl, "team", name), "orders.eu")
    assert commit(connect(sprawl, "wide", name), "secret.pay") == DENIED
    join(connect(sprawl, "team", name, **consumer("orders.eu")))


def test_another_readers_topic_does_not_lock_the_owner_out(sprawl):
    name = unique("g")
    owner = connect(sprawl, "app", name, **consumer("orders.eu"))
    me = join(owner)
    assert not commit(owner, "orders.eu")
    owner.ask(api.LEAVE, members=[me])
    assert not commit(connect(sprawl, "wide-grantee", name), "secret.pay")
    join(connect(sprawl, "app", name, **consumer("orders.eu")))
    assert fetched_topics(owner) == ["orders.eu"]


def test_an_offset_in_a_deleted_topic_does_not_lock_the_group(sprawl):
    name, topic = unique("g"), unique("secret.t")
    create(sprawl, topic)
    assert not commit(connect(sprawl, "wide", name), topic)
    client = connect(sprawl, "app", name)
    assert commit(client, "orders.eu") == DENIED
    sprawl.call("DELETE", f"/v1/topics/{topic}").raise_for_status()
    eventually(lambda: not commit(client, "orders.eu"))
    assert fetched_topics(client) == ["orders.eu"]
    assert not client.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code


def test_partitions_that_do_not_exist_are_not_reported(sprawl):
    name, count = unique("g"), 260_000
    numbers = struct.pack(f">{count + 1}I", count, *range(count))
    client = connect(sprawl, "leaver", name, **consumer("orders.eu"))
    client.fields["session_timeout"] *= 30
    join(client, struct.pack(">HI", 0, 1) + string("orders.eu") + numbers)
    group = sprawl.group(name)
    assert [one["partition"] for one in group["partitions"]] == [0]
    assert group["members"][0]["partitions_count"] == 1
    revoke_token(sprawl.auth, "leaver")
    eventually(lambda: sprawl.group(name)["state"] == "empty")
    eventually(lambda: audited(sprawl, f"remove_group_member .*group={name} .*reason=revoked"))
    assert sprawl.call("DELETE", f"/v1/consumer-groups/{name}").status_code == 204


def test_a_forced_deletion_removes_the_members(sprawl):
    name = unique("g")
    join(client := connect(sprawl, "app", name))
    assert sprawl.call("DELETE", f"/v1/consumer-groups/{name}").status_code == 409
    assert sprawl.call("DELETE", f"/v1/consumer-groups/{name}?force=true").status_code == 204
    assert client.ask(api.HEARTBEAT).error_code == ErrorCode.unknown_member_id


def test_an_eviction_is_audited_but_leaving_is_not(sprawl):
    left, evicted = unique("g"), unique("g")
    client = connect(sprawl, "app", left)
    assert not client.ask(api.LEAVE, members=[join(client)]).members[0].error_code
    member = join(connect(sprawl, "app", evicted))
    connect(sprawl, "app", evicted).ask(api.LEAVE, members=[member])
    record = f"remove_group_member outcome=ok user=app .*group={evicted} .*{member['member_id']}"
    eventually(lambda: audited(sprawl, record))
    assert not audited(sprawl, f"remove_group_member .*group={left}")


def test_an_automatically_created_topic_is_audited_with_its_user(sprawl):
    topic = unique("orders.t")
    client = connect(sprawl, "app", "unused")
    eventually(lambda: client.metadata(topic, allow_auto_topic_creation=True).topics[0].partitions)
    eventually(lambda: audited(sprawl, f"put_topic outcome=ok user=app .*{topic}"))


def test_consumer_protocol_obeys_the_access_rules(sprawl):
    name = unique("g")
    owner = connect(sprawl, "app", name, member_id="a")
    assert owner.join_consumer("secret.pay").error_code == ErrorCode.topic_authorization_failed
    joined = owner.join_consumer(subscribed_topic_regex=r".*\.(eu|pay)")
    assert [one.topic_id for one in joined.assignment.topic_partitions] == [
        sprawl.topic_uuid("orders.eu")
    ]
    for user in ("any-name", "team", "wide"):
        other = connect(sprawl, user, name, member_id="a")
        assert other.join_consumer().error_code == other.consumer_heartbeat(-1).error_code == DENIED
        described = other.ask(api.CONSUMER_DESCRIBE, group_ids=[name]).groups[0]
        assert (described.error_code == DENIED) == (user != "wide")
    assert (
        not connect(sprawl, "wide-grantee", name, member_id="a").consumer_heartbeat(-1).error_code
    )
    eventually(
        lambda: audited(sprawl, f"remove_group_member outcome=ok user=wide-grantee .*{name}")
    )


def test_members_cannot_exceed_the_topic_and_protocol_limits(sprawl):
    name = unique("g")
    topics = [f"orders.{number}" for number in range(limits.SUBSCRIPTION_TOPICS_MAX + 1)]
    client = connect(sprawl, "app", name, **consumer(*topics[1:]))
    protocols = [{"name": str(number)} for number in range(limits.GROUP_PROTOCOLS_MAX + 1)]
    assert client.ask(api.JOIN, **consumer(*topics)).error_code == ErrorCode.policy_violation
    rejected = client.ask(api.JOIN, protocols=protocols)
    assert rejected.error_code == ErrorCode.inconsistent_group_protocol
    join(client)
    second = connect(sprawl, "app", name, **consumer(topics[0]))
    assert second.ask(api.JOIN).error_code == ErrorCode.policy_violation


def test_repeated_items_are_not_served_repeatedly(sprawl):
    client = connect(sprawl, "app", "unused")
    topic = {"resource_type": 2, "resource_name": "orders.eu"}
    keys = ["cleanup.policy", "retention.ms"]
    resources = [topic | {"configuration_keys": [key]} for key in keys] * 500
    resources.append({"resource_type": 4, "resource_name": "no-broker"})
    described, broker = client.ask(api.DESCRIBE_CONFIGS, resources=resources).results
    assert [one.name for one in described.configs] == keys
    assert broker.error_code == ErrorCode.invalid_request
    topics = [{"name": "orders.eu", "partitions": [{"timestamp": 1}] * 2}]
    found = client.call(LIST_OFFSETS, 6, {"topics": topics}).topics[0].partitions
    assert {one.error_code for one in found} == {ErrorCode.invalid_request}


@pytest.mark.parametrize("depth", [limits.JSON_DEPTH_MAX, limits.JSON_DEPTH_MAX + 1, 253, 1_000])
def test_nested_metadata_cannot_break_the_listing(sprawl, depth):
    body = f'{{"topic":"orders.eu","metadata":{"[" * depth}{"]" * depth}}}'
    response = sprawl.call("PUT", f"/consumer-groups/{unique('g')}", content=body)
    assert response.status_code == (201 if depth == limits.JSON_DEPTH_MAX else 400)
    assert "groups" in sprawl.get("/consumer-groups")


def test_subscribe_cannot_grow_a_subscription_beyond_the_topic_limit(sprawl):
    name = unique("s")
    patterns = [f"p{number}.*" for number in range(limits.SUBSCRIPTION_TOPICS_MAX)]
    sprawl.call("PUT", f"/v1/subscriptions/{name}", json={"topics": patterns}).raise_for_status()
    response = sprawl.call("POST", "/subscribe", json={"id": name, "topic": "orders.eu"})
    assert response.status_code == 400


def test_the_size_of_metadata_is_checked_as_stored(sprawl):
    body = f'{{"topic":"orders.eu","metadata":[{",".join(["1e15"] * 3_000)}]}}'
    assert sprawl.call("PUT", f"/consumer-groups/{unique('g')}", content=body).status_code == 400


@pytest.fixture
def strict(tmp_path):
    principals = (*PRINCIPALS, Principal("granted", read=ORDERS, subscriptions=("*",)))
    tokens = {one.name: create_token(tmp_path / "auth", one) for one in principals}
    with deploy(tmp_path, 1, authFile=tmp_path / "auth") as made, made.clients:
        made.tokens = tokens
        made.http.headers.update(bearer(made, "root"))
        create(made, "orders.eu")
        yield made


@pytest.mark.long
def test_only_the_owner_or_a_grant_may_use_a_group(strict):
    name = unique("g")
    owner, reader, granted = (
        connect(strict, user, name, **consumer("orders.eu")) for user in ("app", "wide", "granted")
    )

    def reset(user):
        path, body = (
            f"/v1/consumer-groups/{name}/offsets:reset",
            {"topic": "orders.eu", "to": "latest"},
        )
        return strict.http.post(
            strict.nodes[0].url + path, json=body, headers=bearer(strict, user)
        ).status_code

    def assert_reader_is_denied():
        assert reader.ask(api.JOIN).error_code == DENIED
        timeout = timedelta(seconds=60)
        joined = reader.join_consumer("orders.eu", member_id="m", rebalance_timeout=timeout)
        assert joined.error_code == DENIED
        assert commit(reader, "orders.eu") == DENIED
        assert reader.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code == DENIED
        assert reset("wide") == 403

    member = join(owner, bytes(10))
    assert not commit(owner, "orders.eu")
    assert_reader_is_denied()
    assert not owner.ask(api.LEAVE, members=[member]).error_code
    assert_reader_is_denied()
    assert reset("app") == reset("granted") == 200
    assert not commit(granted, "orders.eu")

    assert not owner.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code
    join(reader, bytes(10))


@pytest.mark.long
@pytest.mark.parametrize("first", ["commit", "transaction", "http"])
def test_the_first_commit_makes_an_owner(strict, first):
    name = unique("g")
    if first == "http":
        url = f"{strict.nodes[0].url}/offsets/orders.eu/{name}"
        strict.http.put(url, json={"offset": 0}, headers=bearer(strict, "app")).raise_for_status()
    elif first == "transaction":
        producer = Transactor(ports_of(strict.nodes), token=strict.tokens["app"]).started()
        assert not producer.commit_offset(name, "orders.eu", 0) and not producer.commit()
        assert producer.offset(name, "orders.eu") == 0
    else:
        assert not commit(connect(strict, "app", name), "orders.eu")
    for restarts in (False, True):
        if restarts:
            strict.nodes[0].kill()
            strict.nodes[0].start()
        reader = connect(strict, "wide", name, **consumer("orders.eu"))
        assert commit(reader, "orders.eu") == reader.ask(api.JOIN).error_code == DENIED
        assert reader.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code == DENIED
        for user in ("app", "granted", "root"):
            assert not commit(connect(strict, user, name), "orders.eu")


@pytest.mark.long
def test_an_admins_commit_locks_no_application_out(strict):
    name = unique("g")
    owner = connect(strict, "app", name, **consumer("orders.eu"))
    assert not owner.ask(api.LEAVE, members=[join(owner, bytes(10))]).error_code
    for user in ("root", "app", "root", "app"):
        assert not commit(connect(strict, user, name), "orders.eu")


def prepare_group(sprawl, name):
    """Give a group an offset as an admin."""
    assert not commit(connect(sprawl, "root", name), "orders.eu")
    return name


def delete_group(client):
    names = [client.fields["group_id"]]
    return client.ask(api.DELETE_GROUPS, groups_names=names).results[0].error_code


def delete_offsets(client):
    topics = [{"name": "orders.eu", "partitions": [{"partition_index": 0}]}]
    return client.ask(api.DELETE_OFFSETS, topics=topics).error_code


def reset_offsets(sprawl, user, name):
    url = f"{sprawl.nodes[0].url}/v1/consumer-groups/{name}/offsets:reset"
    body = {"topic": "orders.eu", "to": "latest"}
    return sprawl.http.post(url, json=body, headers=bearer(sprawl, user)).status_code


@pytest.mark.long
@pytest.mark.parametrize("delete", [delete_group, delete_offsets])
def test_a_prepared_group_needs_a_grant(strict, delete):
    name = prepare_group(strict, unique("g"))
    app = connect(strict, "app", name, **consumer("orders.eu"))
    assert commit(app, "orders.eu") == app.ask(api.JOIN).error_code == delete(app) == DENIED
    granted = connect(strict, "granted", name, **consumer("orders.eu"))
    assert fetched_topics(granted) == ["orders.eu"]
    assert not granted.ask(api.LEAVE, members=[join(granted, bytes(10))]).error_code
    assert delete(app) == DENIED
    for user in ("root", "granted"):
        assert not delete(connect(strict, user, prepare_group(strict, unique("g"))))


@pytest.mark.long
def test_acls_apply_to_a_prepared_group(strict):
    name = prepare_group(strict, unique("g"))
    root = connect(strict, "root", name)
    for user, operation in (("consumer", "read"), ("cleaner", "delete")):
        created = strict.call("POST", "/v1/users", json={"name": user, "read": ORDERS})
        strict.tokens[user] = created.raise_for_status().json()["token"]
        create_acls(root, user, f"allow {operation} group {name}")
    reader = connect(strict, "consumer", name)
    assert delete_group(reader) == delete_offsets(reader) == DENIED
    assert not delete_group(connect(strict, "cleaner", name))
    assert reset_offsets(strict, "consumer", prepare_group(strict, name)) == 200


@pytest.mark.long
def test_a_reserved_name_keeps_readers_out_of_a_prepared_group(strict):
    name = prepare_group(strict, unique("team-"))
    for user in ("wide", "granted"):
        reader = connect(strict, user, name, **consumer("orders.eu"))
        assert commit(reader, "orders.eu") == reader.ask(api.JOIN).error_code == DENIED
        assert delete_group(reader) == delete_offsets(reader) == DENIED
        assert reset_offsets(strict, user, name) == 403
    assert reset_offsets(strict, "team", name) == 200
    join(connect(strict, "team", name, **consumer("orders.eu")), bytes(10))
