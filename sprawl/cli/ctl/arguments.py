"""Normalize legacy option syntax for click.

``-t=x`` becomes ``-t x``, ``--wait=false`` becomes ``--no-wait``, and options that precede the
command are moved after it. Arguments after ``--`` are unchanged. Unknown options are kept so that
click reports them.
"""

from collections.abc import Iterator, Sequence

import click

from sprawl.cli.ctl.command_lookup import resolve
from sprawl.util.text import BOOLEANS


def _leaf_commands(group: click.Group) -> Iterator[click.Command]:
    for command in group.commands.values():
        if isinstance(command, click.Group):
            yield from _leaf_commands(command)
        else:
            yield command


def _options(command: click.Command) -> Iterator[click.Option]:
    return (parameter for parameter in command.params if isinstance(parameter, click.Option))


def _options_named(root: click.Group, name: str) -> Iterator[click.Option]:
    """Yield the options of any command that have ``name``. Each step may import a command."""
    for command in _leaf_commands(root):
        yield from (one for one in _options(command) if name in (*one.opts, *one.secondary_opts))


def _takes_value(root: click.Group, word: str) -> bool:
    """Return whether ``word`` is an option that some command follows with a value."""
    return "=" not in word and any(
        not (option.is_flag or option.count) for option in _options_named(root, word)
    )


def _is_declared(root: click.Group, word: str) -> bool:
    """Return whether ``word`` is an option of some command, possibly with an attached value."""
    return any(any(_options_named(root, name)) for name in (word.partition("=")[0], word[:2]))


def normalize_arguments(root: click.Group, arguments: Sequence[str]) -> list[str]:
    """Return ``arguments`` with the command path first and its options in click syntax.

    Raises UsageError for an unknown command.
    """
    left = list(arguments)
    path: list[str] = []
    early: list[str] = []
    # Options that no command declares: --help, --version and mistakes.
    undeclared: list[str] = []
    command: click.Command = root
    while left and left[0] != "--" and isinstance(command, click.Group):
        word = left.pop(0)
        if word.startswith("-") and word != "-":
            early.append(word)
            if _takes_value(root, word) and left:
                early.append(left.pop(0))
            elif not _is_declared(root, word):
                undeclared.append(word)
        elif undeclared and word not in command.commands:
            # The word may be the value of a misspelled option, so report the option.
            return [*path, *undeclared]
        else:
            path.append(word)
            command = resolve(root, path).command
    if isinstance(command, click.Group) and not command.invoke_without_command and not left:
        # The command is missing. Show the group's help instead of rejecting a valid option.
        return [*path, *undeclared]
    return [*path, *_normalize_options(command, early + left)]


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
            yield from _flag_arguments(flags[name], name, is_on=BOOLEANS[value.lower()])
        elif sign and name in valued and len(name) == 2:
            yield from (name, value)
        else:
            yield word
            if word in valued and (value_of := next(rest, None)) is not None:
                yield value_of


def _flag_arguments(option: click.Option, name: str, *, is_on: bool) -> Iterator[str]:
    if is_on:
        yield name
    elif option.secondary_opts:
        yield option.secondary_opts[0]
