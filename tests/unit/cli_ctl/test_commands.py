"""Output and exit statuses of ``sprawlctl`` processes."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator

import pytest

from sprawl.cli.ctl.legacy.subscribe import _unsubscribe
from sprawl.client import Client
from tests.support.fakes.flaky_server import FlakyServer, problem
from tests.support.nodes.sprawlctl import run_ctl


@pytest.fixture
async def node() -> AsyncIterator[FlakyServer]:
    async with FlakyServer().serve() as server:
        yield server


async def ctl(*arguments: str, stdin: bytes = b"") -> tuple[int, str, str]:
    """Run ``sprawlctl`` and return its exit status, stdout and stderr."""
    done = await asyncio.to_thread(run_ctl, *arguments, stdin=stdin)
    return done.returncode, done.stdout, done.stderr


async def test_publish_sends_one_payload_exactly(node: FlakyServer) -> None:
    status, out, err = await ctl("-n", node.url, "publish", "-t", "t", "-m", "Hello, World!")
    assert (status, err) == (0, "")
    first, last = out.splitlines()
    assert first.startswith("ID: ")
    assert last == "Published 1 messages (0 failures)"
    assert node.values("t") == [b"Hello, World!"]
    assert "ttl" not in json.loads(node.asked[0].body)


async def test_publish_warns_that_it_ignores_piped_input(node: FlakyServer) -> None:
    status, _, err = await ctl("-n", node.url, "publish", "-t", "t", stdin=b"hello\n")
    assert (status, node.values("t")) == (0, [b"test message"])
    assert err.startswith("warning: publish ignores standard input")
    assert "`sprawlctl pub t`" in err


async def test_publish_numbers_payloads_and_uses_nodes_round_robin(
    node: FlakyServer,
) -> None:
    async with FlakyServer().serve() as other:
        status, out, _ = await ctl(
            "publish", "-tt", "-mx", "-c", "3", "-P=2", "-n", f"{node.url},{other.url}"
        )
        assert status == 0
        assert out.splitlines()[-1] == "Published 6 messages (0 failures)"
        assert sorted(node.values("t")) == [b"x-0", b"x-2", b"x-4"]
        assert sorted(other.values("t")) == [b"x-1", b"x-3", b"x-5"]


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        ("drop-after", "Connection error, retrying in 100ms... (1/5): "),
        (problem(503, "busy"), "Server busy, retrying in 100ms... (1/5)"),
        (problem(429, "too_many_requests"), "Server busy, retrying in 100ms... (1/5)"),
        (
            problem(504, "publish_timeout"),
            "Request timed out, retrying with longer timeout in 200ms... (1/5)",
        ),
    ],
    ids=["lost", "503", "429", "504"],
)
async def test_publish_retries_with_the_same_id(
    node: FlakyServer, failure: str, expected: str
) -> None:
    node.script.append(failure)
    status, out, err = await ctl("publish", "-t", "t", "-n", node.url)
    assert status == 0
    assert err.startswith(expected)
    assert len(node.values("t")) == 1
    ids = [json.loads(asked.body)["id"] for asked in node.asked]
    assert len(ids) == 2
    assert ids[0] == ids[1]
    assert out.splitlines()[0] == f"ID: {ids[0]}"


async def test_publish_honors_retry_after(node: FlakyServer) -> None:
    node.script.append(problem(429, "too_many_requests", retry_after="1"))
    _, _, err = await ctl("publish", "-n", node.url)
    assert err.startswith("Server busy, retrying in 1s... (1/5)")


async def test_publish_fails_at_once_on_other_statuses(node: FlakyServer) -> None:
    node.script.append(problem(413, "too_large"))
    status, out, _ = await ctl("publish", "-n", node.url)
    assert status == 1
    assert out.splitlines() == [
        f"Error: failed to publish to {node.url}: told to answer too_large",
        "Published 0 messages (1 failures)",
    ]
    assert len(node.asked) == 1


@pytest.mark.parametrize(
    ("code", "http", "status"),
    [("topic_not_found", 404, 3), ("unauthenticated", 401, 4), ("bad_json", 400, 1)],
)
async def test_exit_status_reflects_the_error(
    node: FlakyServer, code: str, http: int, status: int
) -> None:
    node.script.append(problem(http, code))
    assert (await ctl("publish", "-n", node.url))[0] == status


async def test_pub_and_sub(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    status, out, _ = await ctl("pub", "t", "-n", node.url, "-o", "json", stdin=b"from stdin")
    assert status == 0
    assert json.loads(out)["offset"] == 0
    status, out, _ = await ctl("pub", "t", "--lines", "-n", node.url, "-o=raw", stdin=b"a\nb\n")
    assert (status, out) == (0, "aaaaaaaaaaaao-0-1\naaaaaaaaaaaao-0-2\n")
    arguments = ("sub", "t", "--from", "earliest", "-e", "-n", node.url)
    assert await ctl(*arguments, "-o", "raw") == (0, "from stdin\na\nb\n", "")
    status, out, _ = await ctl(*arguments, "-o", "json", "--limit", "2")
    assert [message["payload"] for message in json.loads(out)] == ["from stdin", "a"]
    status, out, _ = await ctl(*arguments)
    assert out.splitlines()[1] == "[t/0@1] a"


async def test_sub_stops_at_a_gap_and_suggests_skip_gaps(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    node.append("t", *[b"%d" % n for n in range(10)])
    node.gaps = [(0, 4, 8, "damaged")]
    arguments = ("sub", "t", "--from", "earliest", "-e", "-n", node.url)
    status, out, err = await ctl(*arguments, "-o", "json")
    assert (status, [message["offset"] for message in json.loads(out)]) == (1, [0, 1, 2, 3])
    assert err.startswith("sprawlctl: messages of t are lost: offsets 4 to 7 of partition 0 ")
    assert err.endswith(", or with --skip-gaps\n") and err.count("\n") == 1
    skipped = await ctl(*arguments, "-o", "raw", "--skip-gaps")
    assert skipped == (0, "0\n1\n2\n3\n8\n9\n", "")


async def test_sub_of_a_missing_topic_exits_3(node: FlakyServer) -> None:
    status, out, err = await ctl("sub", "none", "-n", node.url)
    assert (status, out) == (3, "")
    assert err == "sprawlctl: told to answer topic_not_found; use --wait to wait for it\n"


async def test_an_interrupt_ends_a_following_read_with_130(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    node.append("t", b"one")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sprawl.cli.ctl", "sub", "t", "--from=earliest", "-n", node.url,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    assert await process.stdout.readline() == b"[t/0@0] one\n"
    process.send_signal(2)
    out, err = await process.communicate()
    assert (process.returncode, out, err) == (130, b"", b"")


async def test_closed_pipe_exits_silently(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    node.append("t", *[b"%d" % n for n in range(5_000)])
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sprawl.cli.ctl", "sub", "t", "--from=earliest", "-n", node.url,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE, limit=256,
    )  # fmt: skip
    assert process.stdout is not None
    assert process.stderr is not None
    await process.stdout.readline()
    process._transport.get_pipe_transport(1).close()  # type: ignore[attr-defined]
    assert await process.stderr.read() == b""
    assert await process.wait() == 0


@pytest.mark.parametrize("arguments", [["nope"], ["publish", "--nope"], ["publish", "-c", "0"]])
async def test_usage_error_exits_2(arguments: list[str]) -> None:
    assert (await ctl(*arguments))[0] == 2


async def test_help_lists_commands() -> None:
    status, out, _ = await ctl("help")
    assert status == 0
    assert "publish" in out
    assert "predictor" not in out
    assert (await ctl("help", "topic", "ls"))[1].startswith("Usage: sprawlctl topic ls")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
async def test_completion_scripts(shell: str) -> None:
    status, out, _ = await ctl("completion", shell)
    assert status == 0
    assert "_SPRAWLCTL_COMPLETE" in out


async def test_failed_unsubscribe_reports_the_cause(
    capsys: pytest.CaptureFixture[str],
) -> None:
    client = Client("http://127.0.0.1:1")
    await _unsubscribe([(client, "mine")])
    await client.close()
    stderr = capsys.readouterr().err.strip()
    assert stderr.startswith("subscription mine was not removed: ")
    assert "127.0.0.1:1" in stderr.partition("removed: ")[2], stderr
