"""A schedule's leader revokes it only if its owner is gone, whatever the leader's own settings."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl.broker.schedules.owners import OWNER_ERROR, ScheduleOwners, owner_rights
from sprawl.delivery.schedules.config import ScheduleConfig
from sprawl.delivery.schedules.table import ScheduleTable
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal
from sprawl.security.principal_mapping import PrincipalMapping
from sprawl.security.rules import Rule, hash_token
from sprawl.security.users import Rights, UserRecord
from sprawl.system.clock import SystemClock

ANN: Final = Principal("ann", publish=("jobs",))
OLD_FILE: Final = [Rule("token", ANN, hash_token("old"), user_id="a" * 16)]
NEW_FILE: Final = [Rule("token", ANN, hash_token("new"), user_id="b" * 16)]


def node_with(file: list[Rule], mapping: PrincipalMapping | None = None) -> RuleAuthenticator:
    return RuleAuthenticator(file, SystemClock(), list, principal_mapping=mapping)


def table_of(**owners: Principal | None) -> ScheduleTable:
    table = ScheduleTable(Mock())
    for name, owner in owners.items():
        assert owner is not None
        table.put(name, ScheduleConfig("jobs", every_s=60), owner.name, 0, None, owner.jwt_claims)
    return table


def revoked(table: ScheduleTable) -> set[str]:
    return {name for name, one in table.by_name.items() if one.definition.is_revoked}


@asynccontextmanager
async def leading(table: ScheduleTable, rules: RuleAuthenticator) -> AsyncIterator[None]:
    """Check the owners on a single node, and yield after the first check."""
    view = Mock(node_id="n", cluster=Mock(node_ids=["n"]))
    owners = ScheduleOwners(table, rules, AsyncMock(), view, None)
    owners.changed.set()
    task = asyncio.create_task(owners.run())
    await asyncio.sleep(0.05)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_a_leader_with_an_old_auth_file_keeps_the_schedule_of_a_recreated_user() -> None:
    leader, table = node_with(OLD_FILE), table_of()
    async with leading(table, leader):
        for name, file in (("old", OLD_FILE), ("new", NEW_FILE)):
            writer = node_with(file).authenticate_token(name)
            assert writer is not None
            table.put(name, ScheduleConfig("jobs", every_s=60), "ann", 0, None, writer.jwt_claims)
        leader.use_rules([])
        leader.use_rules(NEW_FILE)
        await asyncio.sleep(0.05)
    assert revoked(table) == {"old"}
    assert rights.may_publish(owner_rights(leader, table.by_name["new"].definition), "jobs")


def test_a_principal_keeps_its_rights_through_a_rotation_but_not_a_recreation() -> None:
    previous = Principal("ann.previous", publish=("jobs",), expires_at_s=2**32)
    rotated = [
        Rule("token", ANN, hash_token("rotated"), user_id=OLD_FILE[0].user_id),
        Rule("token", previous, hash_token("old")),
    ]
    writer = node_with(rotated).authenticate_token("old")
    assert writer is not None
    for file, has_right in ((OLD_FILE, True), (rotated, True), (NEW_FILE, False)):
        current = node_with(file).current_rights(writer.name, None, writer.jwt_claims)
        assert rights.may_publish(current, "jobs") == has_right


@pytest.mark.parametrize("mapping", [None, PrincipalMapping()])
async def test_a_missing_certificate_mapping_revokes_no_schedule(
    mapping: PrincipalMapping | None,
) -> None:
    leader, table = node_with([], mapping), table_of(report=ANN)
    leader.put_user("ann", UserRecord("ann", Rights(publish=("jobs",))))
    async with leading(table, leader):
        assert (revoked(table), table.by_name["report"].error) == (set(), OWNER_ERROR)
    leader.put_user("ann", None)
    async with leading(table, leader):
        assert revoked(table) == {"report"}


async def test_a_revocation_is_logged_once_per_owner(caplog: pytest.LogCaptureFixture) -> None:
    leader, bob = node_with(OLD_FILE), Principal("bob")
    ann = leader.authenticate_token("old")
    async with leading(table_of(a=ann, b=ann, c=bob, d=bob, e=bob), leader):
        leader.use_rules([])
        await asyncio.sleep(0.05)
    assert [one.partition(",")[0] for one in caplog.messages] == [
        "stopped 3 schedules of 'bob'",
        "stopped 2 schedules of 'ann'",
    ]
