"""The limits on the schedules of one credential."""

from unittest.mock import Mock

import pytest

from sprawl.broker.schedules.quotas import check_schedule_quotas
from sprawl.delivery.schedules.config import ScheduleConfig
from sprawl.delivery.schedules.table import ScheduleTable
from sprawl.errors import RateLimited
from sprawl.limits import SCHEDULES_PER_CREDENTIAL_MAX
from sprawl.security.principal import Principal, Quotas

HOURLY = ScheduleConfig("t", every_s=3_600)
CRON = ScheduleConfig("t", cron="@daily")
LARGE = ScheduleConfig("t", b"x" * 46, key="é", headers={"a": "b"}, every_s=10)


def table_of(count, config):
    table = ScheduleTable(Mock())
    for number in range(count):
        table.put(f"s{number}", config, "app", 0)
    return table


@pytest.mark.parametrize(
    ("quotas", "config", "count", "unit"),
    [
        (Quotas(), HOURLY, SCHEDULES_PER_CREDENTIAL_MAX, "1001 schedules"),
        (Quotas(requests_per_s=1), CRON, 60, "messages per second"),
        (Quotas(publish_bytes_per_s=10), LARGE, 2, "15 scheduled bytes per second"),
    ],
)
def test_the_schedules_of_one_author_add_up(quotas, config, count, unit):
    author = Principal("app", quotas=quotas)
    check_schedule_quotas(table_of(count - 1, config), author, "new", config)
    full = table_of(count, config)
    with pytest.raises(RateLimited, match=unit):
        check_schedule_quotas(full, author, "new", config)
    check_schedule_quotas(full, Principal("other", quotas=quotas), "new", config)
    # A repeated PUT passes on a node that a failover has put over the limit.
    check_schedule_quotas(table_of(count + 1, config), author, "s0", config)


def test_an_admin_may_have_more_schedules():
    table = table_of(SCHEDULES_PER_CREDENTIAL_MAX, HOURLY)
    check_schedule_quotas(table, Principal("app", admin=True), "new", HOURLY)
    assert "new" not in table.by_name
