"""``edit``, the aliases, ``--count`` and header syntax against real nodes."""

import json
import sys

import pytest

from sprawl.cli.ctl import main


@pytest.fixture
def ctl(node_urls, capsys):
    def run(line, *more, fails=False):
        status = main(["-n", node_urls[-1], "-o", "json", *line.split(), *more])
        out, run.stderr = capsys.readouterr()
        assert bool(status) == fails, run.stderr
        return json.loads(out or "null")

    return run


def test_topic_edit_keeps_other_options_and_creates_nothing(ctl, topic):
    before = ctl(f"topic create {topic} --ttl 1h --retention-count 5")["config"]
    before["retention"]["age_s"] = 60
    assert ctl(f"topic edit {topic} --retention-age 1m")["config"] == before
    ctl(f"topic edit {topic}", fails=True)
    ctl(f"topic edit {topic}x --ttl 1h", fails=True)
    assert [row["name"] for row in ctl(f"topic list {topic}")] == [topic]
    ctl(f"topic rm {topic} --yes")
    ctl(f"topic info {topic}", fails=True)


def test_subscription_edit_keeps_other_options_and_the_position(ctl, topic):
    options = "--from earliest --lease 7s --retry 2s --hold-retention -H a:b"
    config = ctl(f"subscription create {topic} {topic} {options}")["config"]
    assert len({row["id"] for row in ctl(f"pub {topic} x --count 3 -H", "a: b")}) == 3
    assert len(ctl(f"pull {topic} --count 1 --ack --max-wait 30s")) == 1
    edited = ctl(f"subscription edit {topic} --max-attempts 0")
    config["max_attempts"] = 0
    assert (edited["config"], edited["backlog"]) == (config, 2)
    config |= {"topics": [topic, "more"], "hold_retention": False, "filter": {"headers": {}}}
    edited = ctl(f"subscription edit {topic} {topic} more --no-hold-retention --no-filter")
    assert edited["config"] == config
    ctl(f"subscription edit {topic}x {topic}", fails=True)


def test_subscription_edit_keeps_webhook_headers(ctl, http, node_urls, topic):
    push = {"url": f"{node_urls[0]}/a", "secret_ref": "", "headers": {"x-team": "1"}}
    http.put(
        f"/v1/subscriptions/{topic}", json={"topics": [topic], "push": push}
    ).raise_for_status()
    push["url"] += "b"
    assert ctl(f"subscription edit {topic} --push {push['url']}")["config"]["push"] == push
    assert ctl(f"subscription edit {topic} --no-push")["config"]["push"] is None


def test_push_concurrency_option(ctl, node_urls, topic):
    create, edit = f"subscription create {topic} {topic}", f"subscription edit {topic}"
    ctl(f"{create} --push-concurrency 64", fails=True)
    assert "--push-concurrency needs --push" in ctl.stderr
    ctl(f"{create} --push {node_urls[0]}/a --push-concurrency 64")
    push = ctl(f"{edit} --push {node_urls[0]}/b")["config"]["push"]
    assert push["concurrency"] == 64
    assert ctl(f"{edit} --push-concurrency 2")["config"]["push"] == push | {"concurrency": 2}
    ctl(f"{create} --push {node_urls[0]}/a --replace")
    assert "reset push.concurrency" in ctl.stderr


def test_replace_names_the_options_that_it_resets(ctl, topic):
    create = f"subscription create {topic} {topic}"
    ctl(f"{create} --max-attempts 3 --replace")
    assert not ctl.stderr
    ctl(f"{create} --lease 5s", fails=True)
    assert "exists with other lease_s; edit it" in ctl.stderr
    ctl(f"{create} --lease 5s --replace")
    assert "--replace reset max_attempts (was 3);" in ctl.stderr


def test_header_syntax(ctl, topic):
    typed = ["a: x=y", "b=x: y", "c:d", "e:", "f:g=h", "Sprawl-TTL: 5"]
    ctl(f"pub {topic} x", *(f"--header={text}" for text in typed))
    assert "use --ttl" in ctl.stderr
    (message,) = ctl(f"sub {topic} --from earliest --count 1")
    expected = {"a": "x=y", "b": "x: y", "c": "d", "e": "", "f:g": "h", "Sprawl-TTL": "5"}
    assert message["headers"] == expected
    ctl(f"pub {topic} x -H name", fails=True)
    ctl(f"pub {topic} x --count 2 --id same", fails=True)


@pytest.mark.parametrize("command", ["list", "info"])
@pytest.mark.parametrize("width", [64, 80, 200])
def test_tables_fit_the_terminal(ctl, node_urls, topic, command, width, monkeypatch, capsys):
    details = ctl(f"topic info {topic}")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TTY_COMPATIBLE", "0")  # No escape sequences.
    monkeypatch.setenv("COLUMNS", str(width))
    assert main(["-n", node_urls[-1], "topic", command, topic]) == 0
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= width
    assert {topic, details["topic_id"], "messages"} <= set(text.split())
    assert "…" not in text
