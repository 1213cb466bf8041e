"""Running an import of ``sprawlctl pub`` again."""

import json
import signal
import subprocess
import sys
import time
import uuid
from functools import partial
from unittest.mock import patch

import pytest

from sprawl._native import may_be_generated_key
from sprawl.cli.ctl.messages import import_search, pub_lines
from sprawl.client import partition_sender
from sprawl.client.sync import Client
from sprawl.errors import Closed, SprawlError
from tests.support.programs.in_process_ctl import sprawlctl

__all__ = ["sprawlctl"]  # fixtures

pytestmark = pytest.mark.medium

# Each value occurs twice, and both must be stored.
VALUES = [str(number // 2) for number in range(60)]
PAYLOADS = [f'{{"n":"{value}"}}' for value in VALUES]
INPUTS = {
    "--csv": ["n", *VALUES],
    "--lines": PAYLOADS,
    "--lines --key-field=n": PAYLOADS,
    "--ndjson": [json.dumps({"payload": payload}) for payload in PAYLOADS],
}
KILLED_AT_FIRST_RESPONSE = """
import os, sys
from sprawl.cli.ctl import main
from sprawl.client import partition_sender
partition_sender.placed_of = lambda _: os.kill(os.getpid(), 9)
main(sys.argv[1:])
"""


@pytest.fixture
def ctl(sprawlctl, node, monkeypatch):
    monkeypatch.setattr(pub_lines, "_CHUNK_BYTES", 64)
    return partial(sprawlctl, "-n", node.url)


@pytest.fixture
def topic():
    return f"t{uuid.uuid4().hex}"


def stored(ctl, topic):
    done = ctl("sub", topic, "--from=earliest", "-e", "-o=json")
    return [message["payload"] for message in json.loads(done.out)]


def stored_keys(node, topic):
    with Client(node.url) as client:
        return [one.idempotency_key for one in client.read(topic, from_="earliest", follow=False)]


def losing_responses(after_count):
    counts, parse = iter(range(after_count)), partition_sender.placed_of

    def parse_or_fail(response):
        if next(counts, None) is None:
            raise Closed("the response was lost")
        return parse(response)

    def settle(self, error):
        error.may_be_done = True
        self.part.settle(error)

    pending = type("Pending", (partition_sender._Pending,), {"settle": settle})
    return patch.multiple(partition_sender, placed_of=parse_or_fail, _Pending=pending)


@pytest.mark.parametrize("options", INPUTS)
def test_lost_responses_cause_no_duplicates(ctl, topic, tmp_path, options):
    (file := tmp_path / "input").write_text("\n".join(INPUTS[options]))
    publish = partial(ctl, "pub", topic, *options.split(), stdin=file)
    for count in (0, 1):
        with losing_responses(count):
            assert "run the same command again" in publish().err
    # The keys now select other partitions, so the node cannot deduplicate them.
    assert ctl("topic", "edit", topic, "--partitions=3").status == 0
    assert publish().status == 0
    assert sorted(stored(ctl, topic)) == sorted(PAYLOADS)


@pytest.mark.parametrize(
    ("options", "copies"), [("--csv", 1), ("--lines", 2), ("--lines --import-id=a", 1)]
)
def test_a_complete_import_runs_again(ctl, topic, tmp_path, options, copies):
    (file := tmp_path / "input").write_text("\n".join(INPUTS[options.split()[0]]))
    publish = partial(ctl, "pub", topic, *options.split(), stdin=file)
    assert publish().status == 0
    assert ("60 already imported; use --no-resume" in publish().err) == (copies == 1)
    assert stored(ctl, topic) == PAYLOADS * copies


@pytest.mark.long
@pytest.mark.parametrize("options", INPUTS)
def test_a_killed_pipe_resumes_after_the_deduplication_window(ctl, node, topic, options):
    assert ctl("topic", "create", topic, "--partitions=3", "--dedup-window=1s").status == 0
    arguments = "pub", topic, *options.split(), "--import-id=a"
    data = "\n".join(INPUTS[options]).encode()
    command = sys.executable, "-c", KILLED_AT_FIRST_RESPONSE, "-n", node.url, *arguments
    assert subprocess.run(command, input=data, check=False).returncode == -signal.SIGKILL
    time.sleep(2)
    for other in (data.replace(b"1", b"2"), data.partition(b"\n")[0]):
        assert "use a new --import-id" in ctl(*arguments, stdin=other).err
    assert ctl(*arguments, stdin=data).status == 0
    assert sorted(stored(ctl, topic)) == sorted(PAYLOADS)


def test_without_read_permission_the_node_deduplicates(ctl, topic):
    publish = partial(ctl, "pub", topic, "--lines", "--delay=1h", "-q", stdin=b"a\nb\n")
    with losing_responses(0):
        assert publish().status
    with patch.object(
        import_search, "_discard_stored", side_effect=SprawlError("no", code="forbidden")
    ):
        assert publish() == (0, "", f"published 0 messages to {topic}, deduplicated 2\n")
    assert stored(ctl, topic) == ["a", "b"]


@pytest.mark.parametrize("window_s", [0, 100])
@pytest.mark.parametrize(
    "search",
    [{"side_effect": SprawlError("no", code="forbidden")}, {"return_value": False}],
    ids=["forbidden", "removed"],
)
def test_an_import_stops_instead_of_risking_duplicates(ctl, topic, search, window_s):
    assert ctl("topic", "create", topic, f"--dedup-window={window_s}s").status == 0
    publish = partial(ctl, "pub", topic, "--lines", "--import-id=a", "-q")
    with losing_responses(0):
        assert publish(stdin=b"a\nb\n").status
    with patch.object(import_search, "_discard_stored", **search):
        for _ in range(2):
            done = publish(stdin=b"a\nb\nc\n")
            assert done.status == 1
            assert "lines 1 to 2 may already be stored" in done.err
        assert stored(ctl, topic) == ["a", "b"]
        done = publish("--allow-duplicates", stdin=b"a\nb\nc\n")
    assert done.status == 0
    assert "lines 1 to 2 may be stored twice" in done.err
    assert stored(ctl, topic)[-3:] == ["a", "b", "c"]


def test_an_import_that_cannot_search_stops_after_partitions_were_added(ctl, topic):
    assert ctl("topic", "create", topic, "--partitions=2").status == 0
    publish = partial(ctl, "pub", topic, "--lines", "-q", stdin=b"a\nb\n")
    with losing_responses(0):
        assert publish().status
    with patch.object(import_search, "_discard_stored", return_value=False):
        assert ctl("topic", "edit", topic, "--partitions=3").status == 0
        assert "partitions have changed" in publish().err
    assert publish().status == 0
    assert sorted(stored(ctl, topic)) == ["a", "b"]


def test_the_keys_of_an_import_are_not_job_ids(ctl, node, topic):
    assert ctl("pub", topic, "--lines", stdin="\n".join(PAYLOADS).encode()).status == 0
    keys = stored_keys(node, topic)
    assert [int(key[24:], 36) for key in keys] == list(range(1, len(PAYLOADS) + 1))
    assert all(map(may_be_generated_key, keys))


def test_a_stopped_import_continues_with_read_permission(ctl, topic):
    assert ctl("topic", "create", topic, "--dedup-window=0s").status == 0
    publish = partial(ctl, "pub", topic, "--lines", "--import-id=a", "-q")
    with losing_responses(0):
        assert publish(stdin=b"a\nb\n").status
    with patch.object(
        import_search, "_discard_stored", side_effect=SprawlError("no", code="forbidden")
    ):
        assert publish(stdin=b"a\nb\nc\n").status == 1
    assert publish(stdin=b"a\nb\nc\n").status == 0
    assert stored(ctl, topic) == ["a", "b", "c"]


def test_only_corrected_rows_are_published_again(ctl, topic):
    publish = partial(ctl, "pub", topic, "--csv")
    for _ in range(2):
        assert "skipped 2" in publish(stdin=b"a,b\n1,x\n2\n3,x\ntotal\n").err
    assert publish(stdin="a,b\r\n1,x\r\n2,x\r\n3,x".encode("utf-8-sig")).status == 0
    assert [json.loads(row)["a"] for row in stored(ctl, topic)] == ["1", "3", "2"]


def test_a_new_file_or_topic_is_a_new_import(ctl, topic, tmp_path):
    (file := tmp_path / "input").write_text("n\n0\n")
    publish = partial(ctl, "pub", topic, "--csv", stdin=file)
    publish()
    publish("--no-resume")
    publish(stdin=file.read_bytes())
    assert stored(ctl, topic) == PAYLOADS[:1] * 3
    assert ctl("topic", "delete", topic, "--yes").status == 0
    publish()
    assert stored(ctl, topic) == PAYLOADS[:1]


def test_a_file_is_imported_without_a_state_directory(ctl, topic, tmp_path):
    (tmp_path / "state").touch()
    assert ctl("pub", topic, "--lines", "--import-id=a", stdin=b"a\n").status == 1
    assert "warning: cannot save" in ctl("pub", topic, "--lines", stdin=b"b\n").err
    assert stored(ctl, topic) == ["b"]
