"""Make DuckDB's JSON and text operations decode BLOB operands, such as ``value``.

DuckDB converts a BLOB to a string of escaped bytes, so ``value->>'name'`` would be NULL and
``value::text`` would contain no quotes. That cast cannot be replaced, and ``value`` must stay a BLOB
for binary payloads. Each such operand is therefore wrapped in a macro that decodes a BLOB as UTF-8.
"""

import logging
import re
from collections.abc import Iterator
from typing import Any, Final

from sprawl.cloud.tools.sql_syntax import TREE_ERRORS, children, parse, select_list, to_sql, walk

_log: Final = logging.getLogger("sprawl.cloud")

# These queries detect a change of the syntax tree's format.
_PROBES: Final = (
    "select v->'a'",
    "select v->>'a'",
    "select v::json",
    "select v::text",
    "select v = 'é'",
)
# Macros with typed overloads would be shorter, but DuckDB 2.0 cannot bind them in a lateral join.
_CREATE_MACROS: Final = """
    create macro _blob_text(x) as ltrim(decode(try_cast(x as blob), 'replace'), chr(65279));
    create macro _blob_json(x) as try_cast(_blob_text(x) as json);
    create macro _as_text(x) as if(typeof(x) = 'BLOB', _blob_text(x), x::varchar);
    create macro _is_utf8(x) as encode(decode(try_cast(x as blob), 'replace')) = try_cast(x as blob);
    create macro _cast_text(x) as if(
        typeof(x) = 'BLOB' and _is_utf8(x), decode(try_cast(x as blob), 'replace'), x::varchar
    );
    create macro _as_json(x) as if(typeof(x) = 'BLOB', _blob_json(x), x::json);
    create macro _try_json(x) as if(typeof(x) = 'BLOB', _blob_json(x), try_cast(x as json));
"""
_LIST_JSON_FUNCTIONS: Final = (
    "select function_name from duckdb_functions() where parameter_types[1] = 'JSON'"
    " union select unnest(['json', 'json_group_structure'])"  # Macros have no parameter types.
)
_TEXT_MACROS: Final = frozenset({"_as_text", "_cast_text"})
_TEXT_TYPES: Final = frozenset({"text", "varchar", "string", "char", "bpchar", "nvarchar"})
# These accept nothing but text. LIKE, ILIKE and GLOB are parsed as `~~`, `~~*` and `~~~`.
_TEXT_FUNCTION: Final = re.compile(
    r"!?~~[*~]?|(not_)?i?like_escape|regexp_\w+|(starts|ends)_with|lower|upper|split_part",
    re.IGNORECASE,
)
# The strings that DuckDB converts to a BLOB itself.
_BLOB_LITERAL: Final = re.compile(r"(?:[\x00-\x5b\x5d-\x7f]|\\x[0-9a-fA-F]{2})*")
_QUALIFIED_CALL: Final = re.compile(r'SELECT (.+?)\.("?\w+"?)\(\)(.*)', re.DOTALL)
# Any other qualifier of a built-in function is a column.
_FUNCTION_SCHEMAS: Final = frozenset({"main", "system", "system.main"})


def rewrite_blob_operands(connection: Any, sql: str) -> str | None:
    """Return the rewritten SELECT and define its macros, or return None to run it as written."""
    try:
        return _rewrite(connection, sql)
    except TREE_ERRORS:
        _log.warning(
            "warning: this version of DuckDB may not read binary columns as text or JSON in this "
            "query; write try(decode(value)) instead of value"
        )
        return None


def _rewrite(connection: Any, sql: str) -> str | None:
    functions = {name for (name,) in connection.execute(_LIST_JSON_FUNCTIONS).fetchall()}
    tree = parse(connection, sql)
    if "statements" not in tree or not all(
        any(_find_operands(parse(connection, probe), functions)) for probe in _PROBES
    ):
        raise ValueError("unsupported syntax tree")
    _expand_chained_calls(connection, tree, functions)
    # The `->` operator is parsed as a lambda. Its result is JSON already.
    operands = [
        (operand, macro)
        for operand, macro in _find_operands(tree, functions)
        if operand["class"] not in {"CONSTANT", "LAMBDA"}
        and (macro not in _TEXT_MACROS or _may_be_blob(operand))
    ]
    if not operands:
        return None
    for operand, macro in operands:
        (call,) = select_list(parse(connection, f"select {macro}(0)"))
        argument = call["arguments"][0] | {"expression": operand.copy()}
        operand.clear()
        operand.update(call, arguments=[argument])
    connection.execute(_CREATE_MACROS)
    return to_sql(connection, tree)


def _may_be_blob(operand: Any) -> bool:
    """Exclude calls that return text. A macro repeats its operand, so nested ones grow exponentially."""
    name = operand.get("function_name", "")
    return not (
        _TEXT_FUNCTION.fullmatch(name) or name == "->>" or operand["class"] in {"COLLATE", "STAR"}
    )


def _expand_chained_calls(connection: Any, node: Any, functions: set[str]) -> None:
    """Replace ``column.f(x)``, which is parsed as a function of a schema, with ``f(column, x)``."""
    match node:
        case {"class": "FUNCTION", "function_name": name} if (
            name.isidentifier() and name.lower() in functions
        ):
            # The SQL text has the whole qualifier, correctly quoted.
            query = parse(connection, "select 0")
            select_list(query)[0] = node | {"arguments": []}
            found = _QUALIFIED_CALL.match(to_sql(connection, query))
            if found and found[1].replace('"', "").lower() not in _FUNCTION_SCHEMAS:
                (call,) = select_list(parse(connection, found.expand(r"select \2(\1)\3")))
                call["arguments"] += node.get("arguments", [])
                node.clear()
                node.update(call)
    for child in children(node):
        _expand_chained_calls(connection, child, functions)


def _find_operands(tree: Any, functions: set[str]) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield each expression that is used as JSON or text, and the macro that converts it."""
    yield from _find_json_operands(tree, functions)
    for node in walk(tree):
        yield from _find_text_operands(node)


def _find_text_operands(node: Any) -> Iterator[tuple[dict[str, Any], str]]:
    compared = []
    match node:
        case {"class": "CAST", "type_expr": {"type_name": name}} if name.lower() in _TEXT_TYPES:
            yield node["child"], "_cast_text"
        case {"class": "FUNCTION", "function_name": name, "arguments": [{"expression": first}, *_]}:
            # `contains` also searches lists.
            is_binary = first.get("column_names", [""])[-1].lower() in {"key", "value"}
            if _TEXT_FUNCTION.fullmatch(name) or (name.lower() == "contains" and is_binary):
                yield first, "_as_text"
        case {"class": "COMPARISON"}:
            compared = [node["left"], node["right"]]
        case {"class": "BETWEEN"}:
            compared = [node["input"], node["lower"], node["upper"]]
        case {"class": "OPERATOR", "type": "COMPARE_IN" | "COMPARE_NOT_IN"}:
            compared = node["children"]
    if not all(_BLOB_LITERAL.fullmatch(one.get("literal", {}).get("text", "")) for one in compared):
        yield from ((operand, "_cast_text") for operand in compared)


def _find_json_operands(node: Any, functions: set[str]) -> Iterator[tuple[dict[str, Any], str]]:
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
    for child in children(node):
        yield from _find_json_operands(child, functions)
