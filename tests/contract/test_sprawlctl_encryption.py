"""End-to-end encryption with ``sprawlctl``, including the examples in its manual page."""

import json
import shlex
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from sprawl.cli.ctl.app import main
from sprawl.client.sync import Client
from tests.support.polling import until
from tests.support.programs.shell import ROOT, blocks_of

COMMAND = [sys.executable, "-m", "sprawl.cli.ctl"]


@pytest.fixture
def ctl(node, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(command, status=0):
        nodes = [] if command.startswith("key ") else ["-n", node.url]
        result = main([*shlex.split(command), *nodes])
        captured = capsys.readouterr()
        assert result == status, captured
        return captured

    run("key generate a")
    run("key generate b")
    return run


@pytest.fixture
def topic():
    return f"encrypted-{uuid.uuid4().hex}"


def test_the_manual(ctl, node, topic, capsys):
    page = (ROOT / "docs/reference/encryption.md").read_text().replace("payments", topic)
    (shell,), (python,) = blocks_of(page, "sh"), blocks_of(page, "python")
    outputs = [ctl(line.removeprefix("sprawlctl ")).out for line in shell.splitlines()]
    assert f"prints `{outputs[-1].strip()}`" in page
    exec(python.replace("http://localhost:8080", node.url), {})
    assert capsys.readouterr().out == "card 4242\ncard 5555\n"


def test_rotation_keeps_old_messages_readable(ctl, topic):
    ctl(f"pub {topic} old --encrypt-to a.pub")
    Path("old.key").write_bytes(Path("a.key").read_bytes())
    assert "already exists" in ctl("key generate a", 1).err
    new_id = ctl("key rotate a.key -o raw").out
    assert ctl("key show a.pub -o raw").out == new_id
    assert ctl("key show a.key -o raw").out == new_id + ctl("key show old.key -o raw").out
    assert Path("a.key").stat().st_mode & 0o777 == 0o600
    ctl(f"publish -t {topic} -m new --ttl 1h --encrypt-to a.pub --encrypt-to b.pub")
    read = f"sub {topic} --from earliest -e -o raw --decrypt-with"
    assert ctl(f"{read} a.key").out == "old\nnew\n"
    assert ctl(f"{read} old.key", 1).out == "old\n"
    assert ctl(f"{read} b.key", 1).out == "new\n"


def test_rotation_does_not_drop_other_recipients(ctl):
    Path("a.pub").write_bytes(both := Path("a.pub").read_bytes() + Path("b.pub").read_bytes())
    assert "not in a.key" in ctl("key rotate a", 1).err
    assert Path("a.pub").read_bytes() == both


def test_plaintext_needs_an_explicit_choice(ctl, topic):
    for command in (f"pub {topic} x", f"publish -t {topic}"):
        assert "cannot be read" in ctl(f"{command} --encrypt-to ''", 1).err
    message_id = ctl(f"pub {topic} plain -o raw").out.strip()
    assert message_id.endswith("-0-0")
    get = f"message get {message_id} -o raw --decrypt-with a.key"
    assert "not encrypted" in ctl(get, 1).err
    assert ctl(f"{get} --allow-plaintext").out == "plain\n"


def test_an_undecryptable_message_is_dead_lettered_and_replayed(ctl, node, topic):
    pull = f"pull {topic} --max-wait 60 -o raw"
    with Client(node.url) as client:
        client.subscriptions().put(topic, topics=[topic], from_="earliest", max_attempts=1)
        for payload, name in (("one", "a"), ("two", "b"), ("three", "a")):
            ctl(f"pub {topic} {payload} --key {payload} --encrypt-to {name}.pub")
        for flag in ("", "--ack"):
            result = ctl(f"{pull} {flag} --decrypt-with a.key", 1)
            assert result.out == "one\nthree\n"
            assert "no matching private key" in result.err
        until(lambda: client.subscriptions().get(topic).dead_letters, "dead letter")
    letter = ctl(f"dlq ls {topic} -o raw").out.strip()
    assert ctl(f"dlq show {letter} -o raw --decrypt-with b.key").out == "two\n"
    for is_duplicate in (False, True):
        (row,) = json.loads(ctl(f"dlq replay {topic} --yes -o json").out)
        assert row["duplicate"] is is_duplicate
    assert ctl(f"{pull} --decrypt-with b.key").out == "two\n"
    assert "use --decrypt-with" in ctl(f"{pull} --ack", 1).err
    until(lambda: len(ctl(f"dlq ls {topic} -o raw").out.split()) == 2, "second dead letter")
    ctl(f"dlq redrive {topic} --yes")
    assert ctl(f"{pull} --limit 1 --decrypt-with b.key").out == "two\n"


@pytest.mark.medium
def test_lines_reach_the_legacy_subscriber(ctl, node, topic):
    subscribe = f"-n {node.url} subscribe -t {topic} -f --decrypt-with a.key".split()
    publish = f"-n {node.url} pub {topic} --lines --encrypt-to a.pub".split()
    with subprocess.Popen(COMMAND + subscribe, stdout=subprocess.PIPE, text=True) as subscriber:
        try:
            assert subscriber.stdout.readline().startswith("Subscribed")
            subprocess.check_output(COMMAND + publish, input=b"x\ny\n", timeout=120)
            assert [subscriber.stdout.readline().split()[1] for _ in range(2)] == ["x", "y"]
        finally:
            subscriber.terminate()
