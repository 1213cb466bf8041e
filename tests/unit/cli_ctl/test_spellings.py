"""Option values as people type them."""

import click
import pytest

from sprawl.cli.ctl.app import root
from sprawl.cli.ctl.arguments import normalize_arguments


def parse(line):
    command, words = root, normalize_arguments(root, line.split(" "))
    while isinstance(command, click.Group):
        command = command.commands[words.pop(0)]
    return command.make_context("sprawlctl", words).params


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("pub t --ttl=7d", "ttl", 604_800),
        ("pub t --ttl=60", "ttl", 60),
        ("pub t --durability=Disk", "durability", "disk"),
        ("publish --wait=No", "wait", False),
        ("topic create t --retention-age=7d", "retention_age_s", 604_800),
        ("topic create t --retention-bytes=100MB", "retention_bytes", 100_000_000),
        ("topic create t --discard=OLD", "discard", "old"),
        ("bench pub --size=1KiB", "size", 1024),
        ("topic ls -o JSON\r", "output", "json"),
        ("subscription create s t --lease=30", "lease_s", 30),
        ("subscription create s t --idle-expiry=1w", "idle_expiry_s", 604_800),
        ("sub t --from=EARLIEST", "from_", "earliest"),
        ("sub t --from=Cursor:aB", "from_", "cursor:aB"),
        ("sub t --from=-2Hours", "from_", "-7200s"),
        ("sub t --from=-250ms", "from_", "-0.25s"),
        ("sub t --from=2020-01-01", "from_", "time:2020-01-01"),
    ],
)
def test_accepted_values(line, name, value):
    assert parse(line)[name] == value


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("pub t --ttl=500ms", "'--ttl': '500ms' is not a whole number of seconds"),
        ("pub t --ttl=-1d", "'--ttl': '-1d' must not be negative"),
        ("bench pub --size=big", "'--size': 'big' is not a size"),
        ("bench pub --size=1GB", "'--size': 1000000000 is not in the range"),
        ("sub t --from=-10", "'--from': '-10' is not a start position"),
    ],
)
def test_rejected_values(line, message):
    with pytest.raises(click.BadParameter) as caught:
        parse(line)
    assert message in caught.value.format_message()


def test_variables_from_a_crlf_env_file(monkeypatch):
    monkeypatch.setenv("MINIO_ENDPOINT", "\r")
    monkeypatch.setenv("SPRAWL_S3_ENDPOINT", '"localhost:9000"\r')
    monkeypatch.setenv("MINIO_SECRET_KEY", "'key'\r")
    options = parse("tier verify")
    assert (options["s3_endpoint"], options["s3_secret_key"]) == ("localhost:9000", "'key'")
