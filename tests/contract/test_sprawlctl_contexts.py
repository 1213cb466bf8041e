"""Saved contexts, and the advice for an unreachable node."""

import json
import stat

import pytest

from sprawl.cli.ctl.common.target import ConnectionOptions, resolve_target
from sprawl.client import bounds
from sprawl.client.retry import Retry
from tests.support.ports import free_port
from tests.support.programs.in_process_ctl import sprawlctl
from tests.support.programs.terminal import sprawlctl_on_terminal

__all__ = ["sprawlctl"]  # fixtures

TOKEN = "saved-secret"
SAVED, OTHER = "http://127.0.0.1:1", "http://127.0.0.1:2"


@pytest.fixture
def path(sprawlctl, tmp_path):
    """Save and select the context ``prod``, and return its file."""
    stdin = f"\ufeff{TOKEN}\r\n".encode()
    done = sprawlctl(
        "context", "save", "prod", "-n", SAVED, "--token", "-", "--select", stdin=stdin
    )
    assert (done.status, done.err) == (0, "")
    assert TOKEN not in done.out
    return tmp_path / "config/sprawl/contexts/prod.json"


def test_the_token_is_private(sprawlctl, path):
    assert json.loads(path.read_text()) == {"nodes": [SAVED], "token": TOKEN}
    assert [stat.S_IMODE(one.stat().st_mode) for one in (path, path.parent)] == [0o600, 0o700]
    for command in (["ls"], ["show"], ["select", "prod"], ["save", "prod"]):
        for form in ("table", "json", "raw"):
            done = sprawlctl("context", *command, "-o", form)
            assert (done.status, "prod" in done.out, TOKEN in done.out + done.err) == (
                0,
                True,
                False,
            )
    path.chmod(0o644)
    assert "chmod 600" in sprawlctl("context", "show").err


@pytest.mark.parametrize(
    ("context", "flags", "environment", "expected"),
    [
        (None, {}, {}, (SAVED, TOKEN)),
        (None, {"nodes": OTHER}, {}, (OTHER, "")),
        (None, {}, {"nodes": OTHER}, (OTHER, "")),
        (None, {}, {"token": "e"}, (SAVED, "e")),
        (None, {"token": "f"}, {"token": "e"}, (SAVED, "f")),
        ("prod", {}, {"nodes": OTHER, "token": "e"}, (SAVED, TOKEN)),
        ("prod", {"nodes": OTHER}, {}, (OTHER, TOKEN)),
    ],
)
def test_precedence(path, context, flags, environment, expected):
    def options(given):
        credentials = {name: value for name, value in given.items() if name != "nodes"}
        return ConnectionOptions((given["nodes"],) if "nodes" in given else (), credentials)

    target = resolve_target(context, options(flags), options(environment))
    assert (*target.nodes, target.credentials.token) == expected


def test_commands_use_the_context(sprawlctl, path, node, monkeypatch):
    assert sprawlctl("context", "add", "dev", "-n", node.url).status == 0
    assert sprawlctl("--context", "dev", "health").status == 0
    assert sprawlctl("health").status == 1
    monkeypatch.setenv("SPRAWL_CONTEXT", "dev")
    assert sprawlctl("health").status == 0
    monkeypatch.setenv("SPRAWL_URL", OTHER)
    assert "both set" in sprawlctl("health").err
    assert sprawlctl("node", "clock", "--context", "dev").status == 0


def test_only_flags_change_a_saved_context(sprawlctl, path, monkeypatch):
    monkeypatch.setenv("SPRAWL_URL", OTHER)
    monkeypatch.setenv("SPRAWL_TOKEN", "other")
    assert "ignored SPRAWL_URL" in sprawlctl("context", "save", "prod", "--description=d").err
    assert json.loads(path.read_text()) == {"nodes": [SAVED], "description": "d", "token": TOKEN}
    assert "saved the values of SPRAWL_URL, SPRAWL_TOKEN" in sprawlctl("context", "save", "new").err
    assert json.loads(path.with_stem("new").read_text()) == {"nodes": [OTHER], "token": "other"}
    sprawlctl("context", "save", "prod", "--token", "")
    assert "token" not in json.loads(path.read_text())


def test_a_broken_context_does_not_affect_explicit_urls(sprawlctl, path, node):
    path.write_text(f'{{"token": "{TOKEN}", "nodes": [}}')
    done = sprawlctl("topic", "ls")
    assert (done.status, str(path) in done.err, TOKEN in done.err) == (1, True, False)
    assert sprawlctl("node", "clock", "-n", node.url).status == 0
    assert sprawlctl("context", "rm", "prod", "--yes").status == 0
    assert "no context is selected" in sprawlctl("context", "show").err


@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        (f"context save ../x -n {SAVED}", 2, "invalid context name"),
        ("context save x", 2, "add -n URL"),
        ("context save x -n http://a:b@127.0.0.1:1", 2, "user name or password"),
        ("context save x -n https://127.0.0.1:1 --ca-file missing.crt", 2, "missing.crt"),
        (f"context save x -n {SAVED} --token -", 2, "no token"),
        ("context select prd", 3, "the saved contexts are prod"),
        ("topic ls --context prd", 3, "the saved contexts are prod"),
    ],
)
def test_mistakes_are_named(sprawlctl, path, arguments, status, expected):
    done = sprawlctl(*arguments.split())
    assert (done.status, expected in done.err) == (status, True), done.err
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.long
def test_a_terminal_hides_the_token_and_prompts_name_the_context(sprawlctl, node, http):
    http.put("/v1/topics/in-context")
    with sprawlctl_on_terminal(
        "context", "save", "dev", "-n", node.url, "--token", "-"
    ) as terminal:
        terminal.read_until("Token:")
        terminal.type_line(TOKEN)
        assert (terminal.wait(), TOKEN in terminal.text) == (0, False)
    with sprawlctl_on_terminal("topic", "delete", "in-context", "--context", "dev") as terminal:
        terminal.read_until("[context dev] Delete in-context")


@pytest.mark.parametrize(
    "command",
    [
        "topic ls", "pub t x", "pub t --lines", "sub t", "pull s", "cluster", "health", "doctor",
        "diagnose", "node", "subscribe", "tier compact", "backup create --quiet backup",
    ],
)  # fmt: skip
def test_an_unreachable_node_is_explained(sprawlctl, command, monkeypatch, tmp_path):
    url = f"http://127.0.0.1:{free_port()}"
    monkeypatch.setenv("SPRAWL_URL", url)
    monkeypatch.setattr(Retry, "wait_s", lambda *_: 0.001)
    monkeypatch.setattr(bounds, "PRODUCER_TIMEOUT_S", 0.3)
    monkeypatch.chdir(tmp_path)
    done = sprawlctl(*command.split(), stdin=b"x\n")
    assert done.status != 0
    assert f"no connection to {url}: connection refused" in done.out + done.err
    assert done.err.count(f"hint: SPRAWL_URL names {url}") == 1
    assert "Errno" not in done.out + done.err


@pytest.mark.parametrize("is_flag", [True, False])
def test_a_password_in_a_url_is_not_printed(sprawlctl, monkeypatch, is_flag):
    address = f"127.0.0.1:{free_port()}"
    url = f"http://user:p@ssword@{address}"
    monkeypatch.setenv("SPRAWL_URL", url)
    monkeypatch.setattr(Retry, "wait_s", lambda *_: 0.001)
    done = sprawlctl("topic", "ls", *(["-n", url] if is_flag else []))
    assert f"no connection to http://{address}" in done.err
    assert "ssword" not in done.out + done.err


def test_failover_to_a_running_node_is_quiet(sprawlctl, node):
    done = sprawlctl("cluster", "-n", f"{SAVED},{node.url}")
    assert (done.status, done.err) == (0, "")


def test_a_token_file_replaces_a_saved_token_and_the_reverse(sprawlctl, path, monkeypatch):
    monkeypatch.chdir(path.parent)
    file = path.with_name("token")
    file.write_text("from-file\n")
    assert sprawlctl("context", "save", "prod", "--token-file", "token").status == 0
    assert json.loads(path.read_text()) == {"nodes": [SAVED], "token_file": str(file)}
    unset = ConnectionOptions((), {})
    assert resolve_target(None, unset, unset).credentials.token_source.value == "from-file"
    assert sprawlctl("context", "save", "prod", "--token", TOKEN).status == 0
    assert json.loads(path.read_text()) == {"nodes": [SAVED], "token": TOKEN}


def test_a_missing_or_conflicting_token_file_is_a_usage_error(sprawlctl, node, monkeypatch):
    command = ("topic", "ls", "-n", node.url)
    monkeypatch.setenv("SPRAWL_TOKEN_FILE", "absent.token")
    assert "cannot read the token file" in sprawlctl(*command).err
    done = sprawlctl(*command, "--token", TOKEN, "--token-file", "absent.token")
    assert done.status == 2 and "not both" in done.err and TOKEN not in done.err
    assert sprawlctl(*command, "--token", TOKEN).status == 0


def test_both_token_variables_are_a_usage_error(sprawlctl, node, path, monkeypatch):
    monkeypatch.setenv("SPRAWL_TOKEN", TOKEN)
    monkeypatch.setenv("SPRAWL_TOKEN_FILE", "absent.token")
    for command in ("topic", "ls"), ("context", "save", "both"):
        done = sprawlctl(*command, "-n", node.url)
        assert done.status == 2 and "(SPRAWL_TOKEN_FILE), not both" in done.err
        assert TOKEN not in done.err
    assert not path.with_stem("both").exists()
    assert sprawlctl("topic", "ls", "-n", node.url, "--token", TOKEN).status == 0
