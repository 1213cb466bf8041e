"""Print results as a table, JSON, NDJSON or raw values.

JSON preserves field names and types. ``raw`` prints the first field of each row. Styling and units
are added only when stdout is a terminal. Control characters are escaped, except in raw payloads.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeGuard

import click
import msgspec

from sprawl.cli.ctl.common.escapes import escape_json, escape_line
from sprawl.cli.ctl.common.escapes import escaped as escaped  # noqa: PLC0414 - re-exported
from sprawl.cli.ctl.common.quantities import describe_quantity

if TYPE_CHECKING:
    from rich.console import Group

Row = Mapping[str, object]


def line(text: str) -> None:
    """Print and flush one line to stdout."""
    click.echo(escaped(text))


def print_payload(data: bytes) -> None:
    """Print and flush a payload byte for byte, followed by a line feed."""
    sys.stdout.buffer.write(data + b"\n")
    sys.stdout.buffer.flush()


def print_stderr(text: str) -> None:
    """Print one line to stderr."""
    click.echo(escape_line(text), err=True)


def print_hint(text: str) -> None:
    """Print one line to stderr if that is a terminal, so that scripts stay quiet."""
    if sys.stderr.isatty():
        print_stderr(text)


def encoded(value: object) -> str:
    """Return ``value`` as compact JSON."""
    return escape_json(msgspec.json.encode(value).decode())


def rows(found: Sequence[Row], output: str, *, if_empty: str = "") -> None:
    """Print a list of rows in the format ``output``. ``if_empty`` explains an empty table."""
    if output == "json":
        line(encoded(found))
    elif output == "ndjson":
        for row in found:
            line(encoded(row))
    elif output == "raw":
        for row in found:
            line(_format_first_field(row))
    elif found:
        _print_table(found)
    elif if_empty:
        print_hint(if_empty)


@contextmanager
def live_rows(output: str) -> Iterator[Callable[[Sequence[Row]], None]]:
    """Yield a function that prints rows. On a terminal, each table replaces the previous one."""
    if output != "table" or not sys.stdout.isatty():
        yield lambda found: rows(found, output)
        return
    from rich.live import Live

    with Live(auto_refresh=False) as live:
        yield lambda found: live.update(_rich_table(found), refresh=True)


def record(row: Row, output: str) -> None:
    """Print a single record. The table format has a line per field, and a table per list of objects."""
    if output in {"json", "ndjson"}:
        line(encoded(row))
    elif output == "raw":
        line(_format_first_field(row))
    else:
        fields = dict(_flatten(row))
        tables = {name: value for name, value in fields.items() if _is_table(value)}
        _print_fields({name: value for name, value in fields.items() if name not in tables})
        for name, table in tables.items():
            line(f"\n{name}:")
            _print_table([dict(_flatten(nested)) for nested in table])


def _print_fields(row: Row) -> None:
    width = max(map(len, row), default=0)
    for name, value in row.items():
        quantity = describe_quantity(name, value) if sys.stdout.isatty() else None
        line(f"{name:<{width}}  {_format_cell(value)}" + (f" ({quantity})" if quantity else ""))


def _flatten(row: Row, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the fields of nested objects under dotted names."""
    for name, value in row.items():
        if isinstance(value, Mapping) and value:
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield escape_line(f"{prefix}{name}"), value


def _is_table(value: object) -> TypeGuard[list[Row]]:
    return isinstance(value, list) and bool(value) and all(isinstance(v, Mapping) for v in value)


def _format_first_field(row: Row) -> str:
    value = next(iter(row.values()))
    return encoded(value) if isinstance(value, Mapping | list | tuple) else _format_cell(value)


def _format_cell(value: object) -> str:
    if isinstance(value, Mapping | list | tuple):
        # A terminal wraps at the spaces. In a pipe, a cell stays one word for awk and cut.
        separator = ", " if sys.stdout.isatty() else ","
        if isinstance(value, Mapping):
            items = (f"{_format_item(name)}={_format_item(item)}" for name, item in value.items())
            return separator.join(items) or "-"
        return separator.join(map(_format_item, value)) or "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else escape_line(str(value))


def _format_item(item: object) -> str:
    """Format one part of a cell so that its boundaries stay clear."""
    if isinstance(item, Mapping | list | tuple):
        return f"({_format_cell(item)})"
    is_ambiguous = isinstance(item, str) and (not item or "," in item)
    return encoded(item) if is_ambiguous else _format_cell(item)


def _format_cells(found: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    """Return the column names and the formatted cells of each row."""
    names = list(dict.fromkeys(name for row in found for name in row))
    return list(map(escape_line, names)), [
        [_format_cell(row.get(name)) for name in names] for row in found
    ]


def _rich_table(found: Sequence[Row]) -> Group:
    """Build a styled table that fits the terminal."""
    # Imported late, because rich is slow to load.
    import shutil

    from sprawl.cli.ctl.common.tables import fit_table

    return fit_table(*_format_cells(found), shutil.get_terminal_size().columns)


def _print_table(found: Sequence[Row]) -> None:
    if sys.stdout.isatty():
        from rich.console import Console

        Console().print(_rich_table(found))
        return
    names, cells = _format_cells(found)
    widths = [max(len(n), *(len(r[i]) for r in cells)) for i, n in enumerate(names)]
    for row in [[name.upper() for name in names], *cells]:
        padded = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        line("  ".join(padded).rstrip())


def status_line(text: str, output: str) -> None:
    """Print a status line: to stdout in the table format, otherwise to stderr."""
    click.echo(escape_line(text), err=output != "table")
