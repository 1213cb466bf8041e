"""Make DuckDB's JSON operators, functions and casts parse BLOB operands, such as ``value``.

DuckDB converts a BLOB to a JSON string of escaped bytes, so ``value->>'name'`` would be NULL. That
cast cannot be replaced, and ``value`` must stay a BLOB for binary payloads. Each JSON operand in the
query's syntax tree is therefore wrapped in a macro that parses a BLOB as JSON text.
"""

import json
import logging
import re
from collections.abc import Iterator
from typing import Any, Final

_log: Final = logging.getLogger("sprawl.cloud")

# The syntax tree is not a stable interface of DuckDB. These queries detect a change of its format.
_PROBES: Final = ("select v->'a'", "select v->>'a'", "select v::json")
# Macros with typed overloads would be shorter, but DuckDB 2.0 cannot bind them in a lateral join.
_CREATE_MACROS: Final = """
    create macro _blob_text(x) as ltrim(decode(try_cast(x as blob), 'replace'), chr(65279));
    create macro _blob_json(x) as try_cast(_blob_text(x) as json);
    create macro _as_text(x) as if(typeof(x) = 'BLOB', _blob_text(x), x::varchar);
    create macro _as_json(x) as if(typeof(x) = 'BLOB', _blob_json(x), x::json);
    create macro _try_json(x) as if(typeof(x) = 'BLOB', _blob_json(x), try_cast(x as json));
"""
_LIST_JSON_FUNCTIONS: Final = (
    "select function_name from duckdb_functions() where parameter_types[1] = 'JSON'"
    " union select unnest(['json', 'json_group_structure'])"  # Macros have no parameter types.
)
_QUALIFIED_CALL: Final = re.compile(r'SELECT (.+?)\.("?\w+"?)\(\)(.*)', re.DOTALL)
# Any other qualifier of a built-in function is a column.
_FUNCTION_SCHEMAS: Final = frozenset({"main", "system", "system.main"})


def rewrite_json_operands(connection: Any, sql: str) -> str | None:
    """Return the rewritten SELECT and define its macros, or return None to run it as written."""
    if "->" not in sql and "json" not in sql.lower():
        return None
    try:
        return _rewrite(connection, sql)
    except (AttributeError, LookupError, TypeError, ValueError):
        _log.warning(
            "warning: this version of DuckDB may return NULL for the JSON fields of a binary "
            "column in this query; write try(decode(value)::json)->>'name'"
        )
        return None


def _rewrite(connection: Any, sql: str) -> str | None:
    functions = {name for (name,) in connection.execute(_LIST_JSON_FUNCTIONS).fetchall()}
    tree = _parse(connection, sql)
    if "statements" not in tree or not all(
        any(_find_operands(_parse(connection, probe), functions)) for probe in _PROBES
    ):
        raise ValueError("unsupported syntax tree")
    _expand_chained_calls(connection, tree, functions)
    # The `->` operator is parsed as a lambda. Its result is JSON already.
    operands = [
        (operand, macro)
        for operand, macro in _find_operands(tree, functions)
        if operand["class"] not in {"CONSTANT", "LAMBDA"}
    ]
    if not operands:
        return None
    for operand, macro in operands:
        (call,) = _select_list(_parse(connection, f"select {macro}(0)"))
        argument = call["arguments"][0] | {"expression": operand.copy()}
        operand.clear()
        operand.update(call, arguments=[argument])
    connection.execute(_CREATE_MACROS)
    return _to_sql(connection, tree)


def _expand_chained_calls(connection: Any, node: Any, functions: set[str]) -> None:
    """Replace ``column.f(x)``, which is parsed as a function of a schema, with ``f(column, x)``."""
    match node:
        case {"class": "FUNCTION", "function_name": name} if (
            name.isidentifier() and name.lower() in functions
        ):
            # The SQL text has the whole qualifier, correctly quoted.
            query = _parse(connection, "select 0")
            _select_list(query)[0] = node | {"arguments": []}
            found = _QUALIFIED_CALL.match(_to_sql(connection, query))
            if found and found[1].replace('"', "").lower() not in _FUNCTION_SCHEMAS:
                (call,) = _select_list(_parse(connection, found.expand(r"select \2(\1)\3")))
                call["arguments"] += node.get("arguments", [])
                node.clear()
                node.update(call)
    if isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            _expand_chained_calls(connection, child, functions)


def _select_list(tree: Any) -> Any:
    return tree["statements"][0]["node"]["select_list"]


def _to_sql(connection: Any, tree: Any) -> str:
    return str(
        connection.execute("select json_deserialize_sql(?)", [json.dumps(tree)]).fetchone()[0]
    )


def _parse(connection: Any, sql: str) -> Any:
    return json.loads(connection.execute("select json_serialize_sql(?)", [sql]).fetchone()[0])


def _find_operands(node: Any, functions: set[str]) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield each expression that is used as a JSON document, and the macro that converts it."""
    match node:
        case {"class": "LAMBDA", "syntax_type": "SINGLE_ARROW", "lhs": operand}:
            yield operand, "_as_json"
            # `a->b->>c` is parsed as `a->(b->>c)`, but `b` is a path, not a document.
            if node["expr"].get("function_name") == "->>":
                node = [operand, node["expr"]["arguments"]]
        case {"class": "FUNCTION", "function_name": name, "arguments": [first, *_]}:
            if name.lower() in functions:
                yield (
                    first["expression"],
                    "_as_text" if name.lower() == "json_valid" else "_as_json",
                )
        case {"class": "CAST", "type_expr": {"type_name": name}} if name.lower() == "json":
            yield node["child"], "_try_json" if node["try_cast"] else "_as_json"
    if isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _find_operands(child, functions)
