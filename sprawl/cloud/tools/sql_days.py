"""Find the days that a query can select, so that no other day's objects are listed or read.

DuckDB would read the footer of every file for a condition on ``append_time``. Such conditions, and those
on ``day``, are evaluated here against a calendar with the first and last instant of each day.
"""

from collections.abc import Iterator
from typing import Any, Final

from sprawl.cloud.tools.listing import ALL_DAYS, DayRange
from sprawl.cloud.tools.sql_syntax import TREE_ERRORS, children, parse, select_list, to_sql, walk

# It spans all append times, which are positive 64-bit nanoseconds.
_CALENDAR: Final = """(
    select day::date as day, to_timestamp(epoch(day)) + to_microseconds(us) as append_time
    from range(date '1970-01-01', date '2263-01-01', interval 1 day) days(day),
        (values (0), (86399999999)) instants(us)
)"""
_AT_LEAST: Final = "COMPARE_GREATERTHANOREQUALTO"
_AT_MOST: Final = "COMPARE_LESSTHANOREQUALTO"
_INEQUALITIES: Final = frozenset({_AT_LEAST, _AT_MOST, "COMPARE_GREATERTHAN", "COMPARE_LESSTHAN"})
_DAILY_NAMES: Final = frozenset({"day", "current_date", "current_timestamp"})
_VOLATILE_FUNCTIONS: Final = frozenset({"random", "uuid", "uuidv4", "uuidv7", "gen_random_uuid"})


def find_days(connection: Any, sql: str) -> DayRange:
    """Return a range outside which no row of ``messages`` can affect the result of a SELECT."""
    import duckdb

    try:
        nodes = list(walk(parse(connection, sql)))
        scans = [node for node in nodes if _is_messages(node.get("from_table") or {})]
        if not scans or len(scans) < sum(map(_is_messages, nodes)) or any(map(_hides_scan, nodes)):
            return ALL_DAYS
        firsts, lasts = zip(*(_find_days_of_scan(connection, one) for one in scans), strict=True)
        return min(firsts), max(lasts)
    except (duckdb.Error, *TREE_ERRORS):
        return ALL_DAYS


def _is_messages(table: dict[str, Any]) -> bool:
    return str(table.get("table_name")).lower() == "messages"


def _hides_scan(node: dict[str, Any]) -> bool:
    """Return whether a node uses rows or columns that a WHERE clause does not describe."""
    is_dynamic = str(node.get("function_name")).lower() in {"query", "query_table"}
    return bool(
        is_dynamic or node.get("sample") or (_is_messages(node) and node["column_name_alias"])
    )


def _find_days_of_scan(connection: Any, select: dict[str, Any]) -> DayRange:
    if not (conditions := list(_find_conditions(connection, select["where_clause"]))):
        return ALL_DAYS
    tree, tests = parse(connection, "select 0"), []
    for condition in conditions:
        select_list(tree)[0] = condition
        tests.append(f"bool_or({to_sql(connection, tree).removeprefix('SELECT ')})")
    alias = (select["from_table"]["alias"] or "messages").replace('"', '""')
    first, last = connection.execute(
        f'select min(day), max(day) from (select day from {_CALENDAR} "{alias}"'  # noqa: S608
        f" group by day having {' and '.join(tests)})"
    ).fetchall()[0]
    return ALL_DAYS if first is None else (str(first), str(last))


def _find_conditions(connection: Any, node: Any) -> Iterator[Any]:
    """Yield necessary conditions that hold at a day's first or last instant if they hold on that day."""
    match node:
        case {"type": "CONJUNCTION_AND"}:
            for child in node["children"]:
                yield from _find_conditions(connection, child)
        case {"class": "BETWEEN", "input": value, "lower": lower, "upper": upper}:
            (template,) = select_list(parse(connection, "select 0 < 0"))
            for kind, bound in (_AT_LEAST, lower), (_AT_MOST, upper):
                yield from _find_conditions(
                    connection, template | {"type": kind, "left": value, "right": bound}
                )
        case {"type": kind, "left": left, "right": right} if kind in _INEQUALITIES:
            if all(_is_append_time(one) or _is_constant_per_day(one) for one in (left, right)):
                yield node
        case {"class": _} if _is_constant_per_day(node):
            yield node


def _is_append_time(node: Any) -> bool:
    return bool(node.get("column_names", [""])[-1].lower() == "append_time")


def _is_constant_per_day(node: Any) -> bool:
    match node:
        case {"class": "COLUMN_REF", "column_names": [*_, name]}:
            return name.lower() in _DAILY_NAMES
        case {"class": "CAST", "child": child} if _is_append_time(child):
            return bool(node["type_expr"]["type_name"].lower() == "date")
        case {
            "function_name": "date_trunc",
            "arguments": [{"expression": {"literal": {"text": "day"}}}, {"expression": value}],
        } if _is_append_time(value):
            return True
        case {"class": "SUBQUERY" | "STAR" | "POSITIONAL_REFERENCE"}:
            return False
        case {"function_name": name}:
            # A qualifier can be the first argument, as in `append_time.hour()`.
            if name.lower() in _VOLATILE_FUNCTIONS or len(node["qualified_name"]["path"]) > 1:
                return False
    return all(map(_is_constant_per_day, children(node)))
