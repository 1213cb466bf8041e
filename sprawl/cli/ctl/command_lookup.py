"""Command lookup: help sections, aliases, and suggestions for unknown commands."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, Final, cast

import click

# Names in one set are interchangeable. A group defines one of them and gets the rest as aliases.
_SYNONYMS: Final = (
    ("ls", "list"),
    ("show", "info", "status"),
    ("delete", "rm", "remove"),
    ("save", "add"),
    ("select", "use"),
)

# Commands of other brokers' tools, and their closest equivalents.
_COMMAND_BY_ALTERNATIVE_NAME: Final = {
    "add": "create",
    "consume": "sub",
    "consumer": "subscription",
    "ctx": "context",
    "describe": "show",
    "get": "show",
    "group": "subscription",
    "produce": "pub",
    "server": "node",
    "stream": "topic",
    "update": "edit",
}


class _LazyCommands(Mapping[str, click.Command]):
    """Commands by name. A command's module is imported when the command is first looked up."""

    def __init__(self) -> None:
        self.paths: dict[str, str] = {}
        self._loaded: dict[str, click.Command] = {}

    def __getitem__(self, name: str) -> click.Command:
        if name not in self._loaded:
            module, _, function = self.paths[name].partition(":")
            command = getattr(import_module(f"{__package__}.{module}"), function)
            if isinstance(command, click.Group):
                _add_aliases(command)
            self._loaded[name] = command
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.paths)

    def __len__(self) -> int:
        return len(self.paths)


class RootGroup(click.Group):
    """A group that imports its commands on demand, and lists them in titled sections."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._sections: dict[str, Sequence[str]] = {}
        self._commands = _LazyCommands()
        # click changes this mapping only in ``add_command``, which this group does not use.
        self.commands = cast("dict[str, click.Command]", self._commands)

    def add_section(self, title: str, paths: Mapping[str, str]) -> None:
        """Register commands by name, each as ``MODULE:FUNCTION`` within this package."""
        self._sections[title] = list(paths)
        self._commands.paths |= paths

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one aligned list of commands per section."""
        width = max(map(len, self.list_commands(ctx)))
        for title, names in self._sections.items():
            with formatter.section(title):
                formatter.write_dl(
                    [
                        (f"{one:<{width}}", self.commands[one].get_short_help_str(200))
                        for one in names
                    ]
                )


def _add_aliases(group: click.Group) -> None:
    described = []
    for names in _SYNONYMS:
        defined = next((name for name in names if name in group.commands), None)
        aliases = [name for name in names if name not in group.commands]
        if defined is not None and aliases:
            hidden = copy.copy(group.commands[defined])
            hidden.hidden = True
            described.append(f"{' or '.join(aliases)} for {defined}")
        elif "info" in aliases and group.invoke_without_command:
            # `cluster info` is the same as `cluster`.
            hidden = click.Command(
                "info", callback=group.callback, params=group.params, help=group.help, hidden=True
            )
        else:
            continue
        for alias in aliases:
            group.add_command(hidden, alias)
    if described:
        group.epilog = f"{group.epilog or ''}\n\nAliases: {'; '.join(described)}.".lstrip()


def resolve(root: click.Command, path: Sequence[str]) -> click.Context:
    """Return a context for the command at ``path``. Raise UsageError if there is none."""
    context = click.Context(root, info_name="sprawlctl", **root.context_settings)
    for word in path:
        commands = _subcommands(context.command)
        if word not in commands:
            raise click.UsageError(_describe_unknown(context, word), context)
        context = click.Context(commands[word], info_name=word, parent=context)
    return context


def _subcommands(command: click.Command) -> Mapping[str, click.Command]:
    return command.commands if isinstance(command, click.Group) else {}


def _describe_unknown(context: click.Context, word: str) -> str:
    text = f'unknown command "{word}" for "{context.command_path}"'
    suggestions = " or ".join(
        f'"{name}"' for name in _suggest_commands(context.command, word.lower())
    )
    return f"{text}; did you mean {suggestions}?" if suggestions else text


def _suggest_commands(group: click.Command, word: str) -> list[str]:
    from difflib import get_close_matches

    commands = _subcommands(group)
    if _COMMAND_BY_ALTERNATIVE_NAME.get(word) in commands:
        return [_COMMAND_BY_ALTERNATIVE_NAME[word]]
    nested = [f"{name} {word}" for name, child in commands.items() if word in _subcommands(child)]
    return nested[:3] or get_close_matches(word, commands, n=1)
