"""The days whose objects a query needs."""

import pytest

from sprawl.cloud.tools.listing import ALL_DAYS
from sprawl.cloud.tools.sql_days import find_days

pytestmark = [pytest.mark.needs("duckdb"), pytest.mark.medium]

ONE_DAY = "2026-03-05", "2026-03-05"


@pytest.mark.parametrize(
    ("rest", "expected"),
    [
        ("m where m.day = '2026-03-05' and topic = 'a'", ONE_DAY),
        ("where append_time::date = '2026-03-05'", ONE_DAY),
        ("where date_trunc('day', append_time) = '2026-03-05'", ONE_DAY),
        ("where append_time between '2026-03-05 10:00' and '2026-03-05 11:00'", ONE_DAY),
        ("where append_time >= '2026-03-05' and append_time < '2026-03-06'", ONE_DAY),
        ("where append_time > '2026-03-06 00:30:00+02' and day <= '2026-03-05'", ONE_DAY),
        (
            "where day = '2026-03-05' union from messages where day = '2026-03-07'",
            ("2026-03-05", "2026-03-07"),
        ),
        ("where day = '2026-03-05' or topic = 'a'", ALL_DAYS),
        ("where day = '2026-03-05' and key in (select key from messages)", ALL_DAYS),
        ("where day = '2026-03-05' and key in (select key from query_table('messages'))", ALL_DAYS),
        ("a join messages b using (key) where a.day = '2026-03-05'", ALL_DAYS),
        ("where append_time.hour() = 5 or day = '2026-03-05'", ALL_DAYS),
        ("where append_time not between '2026-03-05' and '2026-03-06'", ALL_DAYS),
        ("where create_time > '2026-03-05'", ALL_DAYS),
    ],
)
def test_only_days_that_cannot_match_are_excluded(rest, expected):
    import duckdb

    with duckdb.connect() as connection:
        connection.execute("set timezone = 'UTC'")
        assert find_days(connection, f"select * from messages {rest}") == expected
