"""Importing files with ``sprawlctl pub``, and reading them with ``sub --last``."""

import json
import re
import uuid
from functools import partial

import pytest

from sprawl.cli.ctl.messages import pub_lines, pub_progress
from sprawl.client.sync import Client
from tests.support.programs.in_process_ctl import sprawlctl
from tests.support.programs.terminal import sprawlctl_on_terminal

__all__ = ["sprawlctl"]  # fixtures

pytestmark = pytest.mark.medium


@pytest.fixture
def ctl(sprawlctl, node):
    return partial(sprawlctl, "-n", node.url)


@pytest.fixture
def topic():
    return f"t{uuid.uuid4().hex}"


def last(ctl, topic, count, *options, field="payload"):
    done = ctl("sub", topic, f"--last={count}", "-e", "-o=json", *options)
    assert (done.status, done.err) == (0, "")
    return [message[field] for message in json.loads(done.out)]


def test_csv_import_reports_skipped_rows_and_the_total(ctl, topic):
    sheet = b'id;note\r\na;"1\n2"\r\nb\r\n' + b"k" * 5_000 + b";x\r\nc;\xe9\r\n"
    publish = partial(ctl, "pub", topic, "--csv", "--key-field=id", "-q", stdin=sheet)
    assert re.search(r"line 6 is not valid UTF-8.*nothing was published", publish().err)
    assert "line 4 was not" in publish("--encoding=cp1252", "--dry-run").err
    done = publish("--encoding=cp1252")
    assert (done.status, done.out, re.findall(r"line (\d) was", done.err)) == (1, "", ["4", "5"])
    assert done.err.endswith(f"published 2 messages to {topic}, skipped 2\n")
    assert last(ctl, topic, 9) == ['{"id":"a","note":"1\\n2"}', '{"id":"c","note":"é"}']
    assert last(ctl, topic, 9, field="key") == ["a", "c"]
    assert last(ctl, topic, 1, field="content_type") == ["application/json"]
    assert "use --csv" in ctl("pub", topic, "--lines", stdin=b"id,name,total\n").err


def test_a_stopped_import_continues_with_the_corrected_file(ctl, topic, monkeypatch):
    monkeypatch.setattr(pub_lines, "_CHUNK_BYTES", 50)
    monkeypatch.setattr(pub_progress, "_LOG_INTERVAL_S", 0)
    sheet = b"id,note\n" + b"".join(b'%d,"a\nb"\n' % number for number in range(20))
    publish = partial(ctl, "pub", topic, "--csv", "--key-field=id", "-q")
    done = publish(stdin=sheet + b'20,"a"b\n')
    assert re.match(r"published \d+ \(\d+%\)\n", done.err)
    report = re.search(r"line 42 is not.*published (\d+) .*after line (\d+)", done.err)
    assert (done.status, len(last(ctl, topic, 99))) == (1, int(report[1]))
    assert publish(stdin=sheet).status == 0
    assert last(ctl, topic, 99, field="key") == list(map(str, range(20)))


def test_keys_come_from_a_json_field(ctl, topic):
    valid = ['{"u": {"id": "\\u00e9"}}', '{"u":{"id": 123456789012345678901 }}', '{"u.id":0}']
    stdin = "\n".join([*valid, "", '{"u":{"id":null}}', '{"u":1}', "[]", "{"]).encode()
    done = ctl("pub", topic, "--lines", "--key-field=user", stdin=stdin)
    assert '"user" is missing; found ["u"] (nothing was published)' in done.err
    done = ctl("pub", topic, "--lines", "--key-field=u.id", stdin=stdin)
    assert (done.status, re.findall(r"line (\d) was", done.err)) == (1, list("5678"))
    assert last(ctl, topic, 9) == valid
    assert last(ctl, topic, 9, field="key") == ["é", "123456789012345678901", "0"]


@pytest.mark.parametrize(
    "command",
    [
        "pub t --csv --lines",
        "pub t x --dry-run",
        "pub t x --no-resume",
        "pub t --csv --import-id=",
        "pub t --ndjson --key-field=a",
        "pub t --csv --encoding=hex",
        "pub t --csv --delimiter=ab",
        "sub t --last=1 --from=earliest",
    ],
)
def test_invalid_options_are_usage_errors(ctl, command):
    assert ctl(*command.split()).status == 2


def test_last_counts_across_partitions_and_topics(ctl, topic):
    first, second = f"{topic}.a", f"{topic}.b"
    assert last(ctl, f"{topic}.*", 3) == []
    ctl("topic", "create", first, "--partitions=4")
    assert last(ctl, first, 3) == []
    for number, partition in enumerate([0, 1, 2, 0, 1, 1, 1]):
        assert ctl("pub", first, str(number), f"--partition={partition}", "-q") == (0, "", "")
    ctl("pub", second, "7")
    assert last(ctl, first, 5) == list("23456")
    assert last(ctl, first, 5, "--partition=0") == list("03")
    assert last(ctl, f"{topic}.*", 3) == list("567")
    ctl("topic", "purge", first, "--yes")
    ctl("pub", first, "8", "--partition=1")
    assert last(ctl, first, 5) == ["8"]


def test_last_skips_filtered_and_compacted_offsets(sprawlctl, start):
    ctl = partial(sprawlctl, "-n", start().url)
    ctl("topic", "create", "users", "--cleanup-policy=compact")
    keys = [*range(1_000), *["hot"] * 2_000]
    stdin = "".join(f'{{"id":"{key}"}}\n' for key in keys).encode()
    ctl("pub", "users", "--lines", "--key-field=id", "-q", stdin=stdin)
    assert last(ctl, "users", 20, "--key=7", field="offset") == [7]
    assert ctl("tier", "compact").status == 0
    for count in (1, 2, 20, 300, 2_000):
        assert last(ctl, "users", count, field="offset") == [*range(1_000), 2_999][-count:]


def test_last_continues_with_new_messages(node, topic):
    with Client(node.url) as client:
        client.publish(topic, "first")
        client.publish(topic, "second")
        with sprawlctl_on_terminal("-n", node.url, "sub", topic, "--last=1") as terminal:
            terminal.read_until("second")
            client.publish(topic, "third")
            terminal.read_until("third")
            assert re.findall(r"\] (\w+)", terminal.text) == ["second", "third"]
