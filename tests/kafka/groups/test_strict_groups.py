"""With ``-strictAccess``, a reader of a topic cannot use another application's consumer group."""

from datetime import timedelta

import pytest

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.kafka.groups import client as api
from tests.kafka.groups.test_group_isolation import (
    DENIED,
    bearer,
    commit,
    connect,
    consumer,
    create,
    join,
)
from tests.support.kafka.deployment import deploy, unique

pytestmark = pytest.mark.long

TOPIC = "orders"
PRINCIPALS = (
    Principal("root", admin=True),
    Principal("owner", read=(TOPIC,)),
    Principal("reader", read=(TOPIC,)),
    Principal("any-name", read=(TOPIC,), subscriptions=("*",)),
)


@pytest.fixture(scope="module")
def sprawl(tmp_path_factory):
    folder = tmp_path_factory.mktemp("strict")
    tokens = {one.name: create_token(folder / "auth", one) for one in PRINCIPALS}
    with deploy(folder, 1, authFile=folder / "auth", strictAccess="true") as made, made.clients:
        made.tokens = tokens
        made.http.headers.update(bearer(made, "root"))
        create(made, TOPIC)
        yield made


def test_only_the_owner_or_a_grant_may_use_a_group(sprawl):
    name = unique("g")
    owner, reader, granted = (
        connect(sprawl, user, name, **consumer(TOPIC)) for user in ("owner", "reader", "any-name")
    )

    def reset(user):
        path, body = f"/v1/consumer-groups/{name}/offsets:reset", {"topic": TOPIC, "to": "latest"}
        return sprawl.http.post(
            sprawl.nodes[0].url + path, json=body, headers=bearer(sprawl, user)
        ).status_code

    def assert_reader_is_denied():
        assert reader.ask(api.JOIN).error_code == DENIED
        timeout = timedelta(seconds=60)
        joined = reader.join_consumer(TOPIC, member_id="m", rebalance_timeout=timeout)
        assert joined.error_code == DENIED
        assert commit(reader, TOPIC) == DENIED
        assert reader.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code == DENIED
        assert reset("reader") == 403

    member = join(owner, bytes(10))
    assert not commit(owner, TOPIC)
    assert_reader_is_denied()
    assert not owner.ask(api.LEAVE, members=[member]).error_code
    assert_reader_is_denied()
    assert reset("owner") == reset("any-name") == 200
    assert not commit(granted, TOPIC)

    assert not owner.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code
    join(reader, bytes(10))
