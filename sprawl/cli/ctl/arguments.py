"""Normalize legacy option syntax for click.

``-t=x`` becomes ``-t x``, ``--wait=false`` becomes ``--no-wait``, and options that precede the
command are moved after it. Arguments after ``--`` are unchanged. Unknown arguments are kept so that
click reports them.
"""

from collections.abc import Iterator, Sequence

import click

from sprawl.text import BOOLEANS


def _leaves(group: click.Group) -> Iterator[click.Command]:
    for command in group.commands.values():
        if isinstance(command, click.Group):
            yield from _leaves(command)
        else:
            yield command


def _options(command: click.Command) -> Iterator[click.Option]:
    return (parameter for parameter in command.params if isinstance(parameter, click.Option))


def _valued_names(root: click.Group) -> set[str]:
    """Return the names of all options, in any command, that take a value."""
    return {
        name
        for command in _leaves(root)
        for option in _options(command)
        if not option.is_flag and not option.count
        for name in option.opts
    }


def normalize_arguments(root: click.Group, arguments: Sequence[str]) -> list[str]:
    """Return ``arguments`` with the command path first and its options in click syntax."""
    valued = _valued_names(root)
    left = list(arguments)
    path: list[str] = []
    early: list[str] = []
    group: click.Command = root
    while left and isinstance(group, click.Group):
        word = left.pop(0)
        if word == "--":
            left.insert(0, word)
            break
        if word.startswith("-") and word != "-":
            early.append(word)
            if word in valued and left:
                early.append(left.pop(0))
        elif word in group.commands:
            path.append(word)
            group = group.commands[word]
        else:
            left.insert(0, word)
            break
    return [*path, *_normalize_options(group, early + left)]


def _normalize_options(command: click.Command, arguments: Sequence[str]) -> Iterator[str]:
    flags = {name: option for option in _options(command) if option.is_flag for name in option.opts}
    valued = {n for option in _options(command) if not option.is_flag for n in option.opts}
    rest = iter(arguments)
    for word in rest:
        if word == "--":
            yield word
            yield from rest
            return
        name, sign, value = word.partition("=")
        if sign and name in flags and value.lower() in BOOLEANS:
            yield from _flag(flags[name], name, is_on=BOOLEANS[value.lower()])
        elif sign and name in valued and len(name) == 2:
            yield from (name, value)
        else:
            yield word
            if word in valued and (value_of := next(rest, None)) is not None:
                yield value_of


def _flag(option: click.Option, name: str, *, is_on: bool) -> Iterator[str]:
    if is_on:
        yield name
    elif option.secondary_opts:
        yield option.secondary_opts[0]
