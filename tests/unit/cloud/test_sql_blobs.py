"""JSON operators and functions on the binary columns of ``tier query``."""

import json
from unittest.mock import Mock

import pytest

from sprawl.cloud.tools import sql_blobs
from sprawl.cloud.tools.sql_blobs import rewrite_blob_operands

pytestmark = [pytest.mark.needs("duckdb"), pytest.mark.medium]

EVENT = '{"customer":"Zoë","total":"1.5","items":[{"sku":7}]}'.encode()


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("select value->>'customer' from m", ["Zoë"]),
        ("select m.value->'items'->0->>'sku' from m", ["7"]),
        ("select (value->'items')->>'$[0].sku' from m", ["7"]),
        ("select value->>'$.items[0].sku' from m; -- comment", ["7"]),
        ("select sum((value->>'total')::decimal(18, 2)) from m", [1.5]),
        ("select count(*) from m where value::json is null", [4]),
        ("select n from m where n < 9 and value->>'customer' = 'Zoë'", [0]),
        ("select n from m where n < 9 and (value->'items'->0->>'sku') = '7'", [0]),
        ("select count(*) from m where not json_valid(value)", [3]),
        ("select count(try_cast(try(decode(value)) as json)) from m", [1]),
        ("select t from m, (select value->>'total' as t)", ["1.5"]),
        ("select {'a': n}::json->>'a' from m where n = 0", ["0"]),
        ("select value->'items'->n->>'sku' from m", ["7"]),
        (
            "select value->>'total' from m group by value->>'total' order by value->>'total'",
            ["1.5"],
        ),
        ("select value->>'total', count(*) from m group by all", ["1.5"]),
        ("select arg_min(value, n)->>'customer' from m", ["Zoë"]),
        ("select lag(value) over (order by n)->>'customer' from m", ["Zoë"]),
        ("select (select value->>'customer') from m", ["Zoë"]),
        (
            "with e as (select value v from m) select JSON_EXTRACT_STRING(v, 'total') from e",
            ["1.5"],
        ),
        ("select (value::json).total from m", ['"1.5"']),
        ("select value.json_extract_string('total') from m", ["1.5"]),
        ("select k[1] from (select m.value.JSON_KEYS() as k from m)", ["customer"]),
        ("select value.json_extract('items').json_extract_string('$[0].sku') from m", ["7"]),
        ("select (value).json_extract_string('total') from m", ["1.5"]),
        ('select ("a.b".json_keys())[1] from m t("a.b")', ["customer"]),
        ("select value.json_extract_string(p) from m, (select 'total' as p)", ["1.5"]),
        ("select main.json_extract_string(value, 'total') from m", ["1.5"]),
        ("select system.main.json_extract_string(value, 'total') from m", ["1.5"]),
        ("select json_keys(value)[1] from m", ["customer"]),
        ("select e.value->>'sku' from m, json_each(m.value, '$.items') e", ["7"]),
        ("select unnest(value->'$.items[*]')->>'sku' from m", ["7"]),
        ("select list_transform([value], lambda v: v->>'total')[1] from m", ["1.5"]),
        ("select try(decode(value)::json)->>'customer' from m", ["Zoë"]),
        ("select decode(value)->'items'->0->>'sku' from m where n = 0", ["7"]),
        ("select t from (select value::json as j, j->>'total' as t from m)", ["1.5"]),
    ],
)
def test_blobs_are_parsed_as_json(query, expected):
    import duckdb

    with duckdb.connect() as connection:
        connection.execute(
            "create table m as select unnest(?::blob[]) as value, unnest(range(5)) as n",
            [[EVENT, b"\xff", b"text", b"", None]],
        )
        rows = connection.execute(rewrite_blob_operands(connection, query)).fetchall()
    assert [row[0] for row in rows if row[0] is not None] == expected


@pytest.mark.parametrize("field", ["statements", "arguments", "expression", "lhs", "type_expr"])
def test_an_unknown_syntax_tree_causes_a_warning(field, monkeypatch):
    import duckdb

    parse, log = sql_blobs.parse, Mock()

    def parse_with_renamed_field(connection, sql):
        return json.loads(json.dumps(parse(connection, sql)).replace(f'"{field}"', '"renamed"'))

    monkeypatch.setattr(sql_blobs, "parse", parse_with_renamed_field)
    monkeypatch.setattr(sql_blobs, "_log", log)
    with duckdb.connect() as connection:
        assert rewrite_blob_operands(connection, "select value->>'a' from m") is None
    log.warning.assert_called_once()


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("value::text like '%Köln%'", [0]),
        ("""cast(value as varchar) like '%"city":"Köln"%'""", [0]),
        ("value ilike '%KÖLN%'", [0, 2]),
        ("value not like '%Köln%'", [1]),
        ("contains(value, 'O''Neil')", [1]),
        ('regexp_matches(lower(value), \'^."city":"köln\')', [0]),
        ("key = 'José'", [0]),
        ("'José' <> key", [1, 2]),
        (r"key in ('José', 'corp\ann')", [0, 1]),
        (r"key = '\xFF' and key::text = '\xFF'", [2]),
        ("value->>'city' = 'Köln'", [0]),
        ("key::text = (select min(key)::text from m)", [0]),
        ("contains([n], 1) and n::text = '1' and [n]::text = '[1]'", [1]),
        ("key::text collate nocase = 'josé'", [0]),
    ],
)
def test_blobs_are_searched_as_text(condition, expected):
    import duckdb

    keys = ["José".encode(), rb"corp\ann", b"\xff", None]
    values = ['{"city":"Köln"}'.encode(), b"O'Neil", b"\xff" + "Köln".encode(), None]
    with duckdb.connect() as connection:
        connection.execute(
            "create table m as select unnest(?::blob[]) as key, unnest(?::blob[]) as value,"
            " unnest(range(4)) as n",
            [keys, values],
        )
        query = rewrite_blob_operands(connection, f"select n from m where {condition} order by n")
        assert [n for (n,) in connection.execute(query).fetchall()] == expected
