"""Grouped help, aliases and the errors for unknown commands."""

import re

import pytest

from sprawl.cli.ctl import main
from sprawl.cli.ctl.app import root
from sprawl.cli.ctl.command_lookup import resolve


def test_help_lists_every_command_once_in_a_section(capsys):
    assert main(["--help"]) == 0
    sections = capsys.readouterr().out.partition("\nMessages:\n")[2]
    assert sorted(re.findall(r"^  ([a-z]\S*)", sections, re.MULTILINE)) == sorted(root.commands)
    assert "..." not in sections


@pytest.mark.parametrize(
    ("alias", "command"),
    [
        ("topic list", "topic ls"),
        ("topic info", "topic show"),
        ("topic rm", "topic delete"),
        ("subscription rm", "subscription delete"),
        ("dlq list", "dlq ls"),
        ("cluster info", "cluster"),
    ],
)
def test_aliases(alias, command):
    first, second = (resolve(root, path.split()).command for path in (alias, command))
    assert (first.callback, first.params) == (second.callback, second.params)


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("-n localhost:1 topic craete", '"craete" for "sprawlctl topic"; did you mean "create"?'),
        ("-n localhost:1 topics ls", '"topics" for "sprawlctl"; did you mean "topic"?'),
        ("-nlocalhost:1 --output=json TOPIC", 'did you mean "topic"?'),
        ("help topic describe", 'did you mean "show"?'),
        ("cluster drian", 'did you mean "drain"?'),
        ("seek", 'did you mean "subscription seek"?'),
        ("xyzzy -t=x", 'unknown command "xyzzy" for "sprawlctl"\n'),
        ("-n localhost:1 --bogus value topic ls", "--bogus"),
        ("-n localhost:1 topic", "Aliases: list for ls"),
        ("-n localhost:1", "Messages:"),
    ],
)
def test_usage_errors_name_the_mistake(typed, expected, capsys):
    assert main(typed.split()) == 2
    assert expected in capsys.readouterr().err
