"""Write the description of a Python or TypeScript API as Markdown."""

import posixpath
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field

from markup import code, table

WIDTH = 100


@dataclass
class Field:
    """An attribute or a property."""

    name: str
    type: str
    text: str


@dataclass
class Entry:
    """A module, class, function or type. A module has no ``name``, and ``text`` is Markdown."""

    name: str
    signature: str
    text: str
    fields: list[Field] = field(default_factory=list)
    methods: list[Entry] = field(default_factory=list)


def wrap_signature(start: str, parameters: list[str], end: str) -> str:
    """Return a signature on one line, or with its parameters filling indented lines."""
    if len(line := f"{start}({', '.join(parameters)}){end}") <= WIDTH:
        return line
    words = " ".join(f"{one},".replace(" ", "\N{NO-BREAK SPACE}") for one in parameters)
    lines = textwrap.wrap(words, WIDTH - 4, break_long_words=False, break_on_hyphens=False)
    body = "".join(f"    {line}\n" for line in lines).replace("\N{NO-BREAK SPACE}", " ")
    return f"{start}(\n{body}){end}"


def render(sections: dict[str, list[Entry]], language: str) -> str:
    """Return the sections, each with its entries."""
    blocks = []
    for title, entries in sections.items():
        blocks.append(f"## {title}")
        for entry in entries:
            blocks += _blocks(entry, 3, language)
    return "\n\n".join(filter(None, blocks)) + "\n"


def _blocks(entry: Entry, level: int, language: str) -> Iterator[str]:
    if entry.name:
        yield f"{'#' * level} {entry.name}"
    if entry.signature:
        yield f"```{language}\n{entry.signature}\n```"
    # The headings of a docstring follow everything that describes the entry as a whole.
    summary, *subsections = re.split(r"(?m)^## ", _link_pages(entry.text))
    yield summary.strip()
    if entry.fields:
        rows = ((code(one.name), code(one.type), _link_pages(one.text)) for one in entry.fields)
        yield table(("Field", "Type", "Meaning"), rows)
    yield from (f"{'#' * (level + 1)} {one.strip()}" for one in subsections)
    for method in entry.methods:
        yield from _blocks(method, level + 1, language)


def _link_pages(text: str) -> str:
    """Turn each path of a manual's page into a link from ``docs/reference``."""

    def link(match: re.Match[str]) -> str:
        path = posixpath.relpath(match[1], "docs/reference")
        return f"[{posixpath.basename(match[1])}]({path})"

    return re.sub(r"`(docs/[\w/-]+\.md[\w#-]*)`", link, text)
