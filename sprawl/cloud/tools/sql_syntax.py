"""Convert between SQL and DuckDB's syntax tree, which is not a stable interface."""

import json
from collections.abc import Iterator
from typing import Any, Final

TREE_ERRORS: Final = (AttributeError, LookupError, TypeError, ValueError)
"""The exceptions that a change of the tree's format can cause."""


def parse(connection: Any, sql: str) -> Any:
    """Return the syntax tree of a SELECT."""
    return json.loads(connection.execute("select json_serialize_sql(?)", [sql]).fetchall()[0][0])


def to_sql(connection: Any, tree: Any) -> str:
    """Return the text of a syntax tree."""
    return str(
        connection.execute("select json_deserialize_sql(?)", [json.dumps(tree)]).fetchall()[0][0]
    )


def select_list(tree: Any) -> Any:
    """Return the mutable list of a query's result columns."""
    return tree["statements"][0]["node"]["select_list"]


def children(node: Any) -> list[Any]:
    """Return the values directly inside a node."""
    if isinstance(node, dict):
        return list(node.values())
    return node if isinstance(node, list) else []


def walk(node: Any) -> Iterator[dict[str, Any]]:
    """Yield a node and all of its descendants."""
    if isinstance(node, dict):
        yield node
    for child in children(node):
        yield from walk(child)
