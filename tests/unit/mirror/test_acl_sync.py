"""The copier changes ACLs only after it has read both clusters, and leaves moved applications alone."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from sprawl.errors import NotAllowed, SprawlError
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.acl_sync import AclSync, compare_acls
from sprawl.mirror.acls import Acl
from sprawl.mirror.problems import Problems
from tests.support.kafka.acls import creation
from tests.unit.mirror.fake_broker import fake_cluster


def acls(user, *texts):
    return {Acl(**creation(user, one)) for one in texts}


SHOP = acls("shop", "allow read topic shop*", "deny read topic shop.audit", "allow read group shop")
HR = acls("hr", "allow read topic hr", "allow read group hr")


@pytest.fixture
async def sides():
    async with fake_cluster(3) as source, fake_cluster() as target:
        source.acls |= SHOP | HR
        http, history = AsyncMock(list_promoted=AsyncMock(return_value=set())), set()

        def update(cluster_id, change, digests):
            apply = history.update if change == "add" else history.difference_update
            apply({(cluster_id, one) for one in digests})

        http.list_copied_acls.side_effect = history.copy
        http.update_copied_acls.side_effect = update
        sync = AclSync(
            source=source.client, listener=target.client, target=http, problems=Problems(print)
        )
        await sync.sync()
        assert target.acls == source.acls
        yield source, target, sync


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize(
    "code",
    [
        ErrorCode.cluster_authorization_failed,
        ErrorCode.security_disabled,
        ErrorCode.unknown_server_error,
        999,
    ],
)
async def test_an_error_is_not_an_empty_list(sides, side, code):
    source, target, sync = sides
    sides[side].brokers[-1].overrides["DescribeAcls"] = {"error_code": code}
    with pytest.raises(SprawlError, match="cannot read the ACLs"):
        await sync.sync()
    assert target.acls == SHOP | HR
    assert (await compare_acls(source.client, target.client, None, is_strict=True)).errors


@pytest.mark.parametrize("lists_only_itself", [False, True])
@pytest.mark.parametrize("number", range(3))
async def test_a_stale_broker_neither_deletes_a_denial_nor_restores_a_grant(
    sides, number, lists_only_itself
):
    source, target, sync = sides
    stale = source.brokers[number]
    stale.freeze()
    earlier, stale.stale = stale.stale, None
    source.acls = SHOP | acls("shop", "deny read topic shop.cards")
    await sync.sync()
    stale.stale = earlier
    if lists_only_itself:
        listed = [{"node_id": number, "host": "127.0.0.1", "port": stale.port}]
        stale.overrides["Metadata"] = {"brokers": listed, "cluster_id": source.cluster_id}
    # Each failure makes the client ask another broker first.
    for _ in range(10):
        with pytest.raises(SprawlError, match="one has stale metadata"):
            await sync.sync()
        assert target.acls == source.acls
    assert (await compare_acls(source.client, target.client, None, is_strict=False)).errors
    stale.stale, stale.overrides = None, {}
    await sync.sync()
    assert target.acls == source.acls


async def test_nothing_is_deleted_while_the_only_current_broker_is_unreachable(sides):
    source, target, sync = sides
    for broker in source.brokers[:2]:
        broker.freeze()
        broker.stale.acls.clear()
    source.brokers[2].server.close()
    source.brokers[2].disconnect()
    with pytest.raises(SprawlError, match="cannot read the ACLs"):
        await sync.sync()
    assert target.acls == SHOP | HR


async def test_a_wiped_target_is_noticed_and_filled_again(sides):
    source, target, sync = sides
    source.acls |= acls("many", *(f"allow read topic t{number}" for number in range(1200)))
    target.acls.clear()
    differences = await compare_acls(source.client, target.client, {"shop.audit"}, is_strict=False)
    assert differences.errors == [
        "ACL User:shop DENY READ topic shop.audit is missing in the target"
    ]
    assert len(differences.warnings) == 2
    await sync.sync()
    assert target.acls == source.acls


async def test_the_targets_own_bindings_stay_unless_they_are_pruned(sides):
    source, target, sync = sides
    target.acls |= (own := acls("local", "allow write topic hr"))
    source.acls -= HR
    await sync.sync()
    assert target.acls == SHOP | own and sync.comparison.note == "ACLs: 1 only in the target"
    sync.prunes = True
    await sync.sync()
    assert target.acls == SHOP and sync.comparison.note is None


async def test_a_new_copier_deletes_what_the_source_has_lost_in_the_meantime(sides):
    source, target, sync = sides
    target.acls |= (own := acls("local", "allow write topic hr"))
    source.acls -= HR
    await replace(sync, _seen={}).sync()
    assert target.acls == SHOP | own
    target.acls |= HR
    await replace(sync, _seen={}).sync()
    assert target.acls == SHOP | own | HR


async def test_a_target_without_a_history_still_follows_a_running_copier(sides, capsys):
    source, target, sync = sides
    sync.target.list_copied_acls.side_effect = NotAllowed("it needs the admin right")
    source.acls -= HR
    await sync.sync()
    assert target.acls == SHOP and "cannot remember the copied ACLs" in capsys.readouterr().out


async def test_another_cluster_at_the_sources_address_deletes_nothing(sides):
    source, target, sync = sides
    source.acls, source.cluster_id, sync.prunes = set(), "rebuilt", True
    sync.target.has_mirror_of.return_value = False
    await sync.sync()
    assert target.acls == SHOP | HR


async def test_a_moved_application_keeps_its_access(sides):
    source, target, sync = sides
    sync.target.list_promoted.return_value = {("shop.orders", "id")}
    source.acls = acls(
        "shop", "deny read topic shop.orders", "deny read group shop", "deny read topic shop.audit"
    )
    sync.prunes = True
    await sync.sync()
    assert target.acls == SHOP


async def test_an_allow_is_withdrawn_when_its_denial_cannot_be_copied(sides):
    source, target, sync = sides
    (denial,) = acls("hr", "deny read topic hr")
    source.acls.add(denial._replace(host="127.0.0.2"))
    await sync.sync()
    assert target.acls == SHOP | acls("hr", "allow read group hr")


async def test_an_allow_waits_for_a_denial_that_has_failed(sides):
    source, target, sync = sides
    source.acls |= acls("new", "allow read topic *", "deny read topic hr")
    target.brokers[0].overrides["CreateAcls"] = {
        "results": [{"error_code": ErrorCode.request_timed_out}]
    }
    with pytest.raises(SprawlError, match="cannot create ACL User:new DENY"):
        await sync.sync()
    assert target.acls == SHOP | HR
