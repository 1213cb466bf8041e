"""Output and exit statuses of the offline ``sprawlctl tier`` commands."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from sprawl.cli.ctl.admin.bucket_options import SETTINGS
from sprawl.common.model import start_of
from sprawl.settings.table import TABLE
from tests.models import segment
from tests.models.bucket import CLUSTER, FolderBucket, filled
from tests.support.nodes.sprawlctl import run_ctl

SECRETS = {"MINIO_ACCESS_KEY": "key-of-nobody", "MINIO_SECRET_KEY": "secret-of-nobody"}


def tier(
    *arguments: str, cwd: Path | None = None, **variables: str
) -> subprocess.CompletedProcess[str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SPRAWL_", "MINIO_"))
    }
    return run_ctl("tier", *arguments, env=environment | variables, cwd=cwd)


def test_bucket_options_match_the_node_settings() -> None:
    for name, (variables, default, _) in SETTINGS.items():
        row = TABLE[name]
        assert (row.variables, row.default) == (variables, default)


def test_verify_prints_counts_and_ends_with_0(tmp_path: Path) -> None:
    made = filled(tmp_path)
    done = tier("verify", "--from", made.url)
    assert (done.returncode, done.stderr) == (0, "")
    shown = dict(line.split(None, 1) for line in done.stdout.splitlines())
    assert (shown["cluster_id"], shown["records"], shown["faults"]) == (CLUSTER, "36", "0")
    assert shown["oldest"] == "2023-11-14T22:13:20.123456789Z"
    by_variables = tier(
        "verify", "-o", "json", MINIO_ENDPOINT=made.endpoint, SPRAWL_S3_BUCKET=made.name
    )
    assert json.loads(by_variables.stdout)["records"] == 36
    named = tier("verify", "--from", f"s3://{made.name}/{CLUSTER}", "--s3-endpoint", made.endpoint)
    assert named.stdout == done.stdout


def test_verify_names_each_fault_and_ends_with_1(tmp_path: Path) -> None:
    made = filled(tmp_path)
    data = sorted(made.top.glob("data/*/*.parquet"))
    for path in data[:2]:
        path.unlink()
    done = tier("verify", "--from", made.url, "-o", "json")
    assert done.returncode == 1
    keys = sorted(path.relative_to(made.top).as_posix() for path in data[:2])
    found = json.loads(done.stdout)
    assert found["faults"] == 2
    assert sorted(fault["key"] for fault in found["first_faults"]) == keys
    expected = "it has a manifest but is missing"
    assert sorted(done.stderr.splitlines()) == [f"{key}: {expected}" for key in keys]


@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        (["--from", "nowhere"], 2, 'invalid location "nowhere"; use s3://BUCKET[/CLUSTER_ID]'),
        (["--from", "s3://x"], 2, "needs an endpoint: set SPRAWL_S3_ENDPOINT"),
        (["--from", "s3://messages", "--s3-endpoint", "http://127.0.0.1:1"], 2, "needs keys: set "),
        (["--from", "file:///x/A"], 2, "bucket 'A': use 3 to 63 lowercase letters"),
        (["--from", "{url}", "--cluster", "nobody"], 1, "has no cluster nobody; it has 7c0ffee0"),
        (["--from", "{url}-2"], 1, "has no cluster: no objects found under sprawl/"),
    ],
)
def test_invalid_location_is_reported_without_a_traceback(
    tmp_path: Path, arguments: list[str], status: int, expected: str
) -> None:
    made = filled(tmp_path)
    done = tier("verify", *(word.format(url=made.url) for word in arguments))
    assert done.returncode == status
    assert expected in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr and done.stdout == ""


def test_credentials_are_never_printed(tmp_path: Path) -> None:
    place = ["--from", "s3://messages", "--s3-endpoint", "http://127.0.0.1:1/x"]
    for command in (
        ["verify"],
        ["restore", "--take-over", "--path", str(tmp_path / "x")],
        ["query", "select 1"],
    ):
        for arguments in ([*command, *place], [*command, "--help"]):
            done = tier(*arguments, **SECRETS)
            assert not any(value in done.stdout + done.stderr for value in SECRETS.values())
    assert not (tmp_path / "x").exists()


def test_restore_creates_a_directory_and_prints_the_recovery_point(tmp_path: Path) -> None:
    made = filled(tmp_path)
    done = tier(
        "restore",
        "--take-over",
        "--from",
        made.url,
        "--bindPort",
        "7999",
        "-o",
        "json",
        cwd=tmp_path,
    )
    assert done.returncode == 0
    # Like the builds of earlier releases, these have no transaction index.
    warning, inexact, takeover = done.stderr.splitlines()
    assert inexact.startswith("warning: the bucket records no recovery point")
    assert takeover.startswith("This is not a rehearsal")
    assert warning.startswith("warning: transactions, if any, may be partially restored")
    found = json.loads(done.stdout)
    assert found["recovery_point"] == "2023-11-17T03:01:20.123456789Z"
    assert (found["directory"], found["records"], found["topics"]) == ("./data/7999", 36, 2)
    node = json.loads((tmp_path / "data/7999/node.json").read_text())
    assert (node["bind_port"], node["clean"], start_of(node["log_start"])) == (7999, True, 1)
    again = tier("restore", "--take-over", "--from", made.url, "--bindPort", "7999", cwd=tmp_path)
    assert again.returncode == 1
    assert again.stderr == "sprawlctl: cannot use data directory data/7999: it is not empty\n"


def test_restore_without_a_terminal_needs_to_be_told_its_purpose(tmp_path: Path) -> None:
    made, target = filled(tmp_path), tmp_path / "new"
    for words in (("tier", "restore", "--from", made.url), ("backup", "restore", tmp_path)):
        done = run_ctl(*words, "--path", target)
        assert done.returncode == 2 and "pass --rehearse to test the restore" in done.stderr
        assert "--take-over" in done.stderr and not target.exists()


def test_restore_rejects_corruption_without_skip_damaged(tmp_path: Path) -> None:
    made = filled(tmp_path)
    next(made.top.glob("data/*/*.parquet")).unlink()
    target = str(tmp_path / "new")
    done = tier("restore", "--take-over", "--from", made.url, "--path", target)
    assert done.returncode == 1
    assert done.stderr.endswith("(use --skip-damaged to skip it)\n")
    assert not Path(target).exists()
    done = tier(
        "restore",
        "--take-over",
        "--from",
        made.url,
        "--path",
        target,
        "--skip-damaged",
        "-o",
        "json",
    )
    assert done.returncode == 0
    assert done.stderr.startswith("skipped: data/day=")
    assert json.loads(done.stdout)["records"] < 36


@pytest.mark.long
@pytest.mark.needs("duckdb")
def test_query_shows_rows_in_every_form(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Expired messages are omitted, so these are appended in the future.
    monkeypatch.setattr(segment, "APPEND_NS", 4_700_000_000_123_456_789)
    made = filled(tmp_path)
    query = 'select topic, key, headers, append_time from messages where "offset" = 10 order by 1'
    done = tier("query", query, "--from", made.url, "-o", "json")
    assert (done.returncode, done.stderr) == (0, "")
    rows = json.loads(done.stdout)
    headers = [
        {"name": "trace", "value": {"base64": "AP8="}},
        {"name": "größe", "value": ""},
        {"name": "trace", "value": "2"},
    ]
    time = "2118-12-09T03:33:20.123456Z"
    assert rows[0] == {"topic": "größe", "key": "k", "headers": headers, "append_time": time}
    lines = tier("query", query, "--from", made.url, "-o", "ndjson").stdout
    assert [json.loads(line) for line in lines.splitlines()] == rows
    assert tier("query", query, "--from", made.url, "-o", "raw").stdout == "größe\norders.eu\n"
    raw = tier("query", "select encode(e'a\\tb\\nc')", "--from", made.url, "-o", "raw")
    assert raw.stdout == "a\tb\nc\n"
    table = tier("query", "select count(*) as n from messages", "--from", made.url)
    assert table.stdout == "N\n36\n"


@pytest.mark.needs("duckdb")
@pytest.mark.parametrize("query", ["selec", "select nope from messages", "drop table messages"])
def test_invalid_query_prints_a_one_line_error(tmp_path: Path, query: str) -> None:
    done = tier("query", query, "--from", filled(tmp_path).url)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("sprawlctl: ") and done.stderr.count("\n") == 1


def test_query_without_duckdb_prints_an_install_hint(tmp_path: Path) -> None:
    made: FolderBucket = filled(tmp_path)
    (tmp_path / "duckdb.py").write_text("raise ImportError('no duckdb')")
    path = os.pathsep.join([str(tmp_path), *sys.path])
    done = tier("query", "select 1", "--from", made.url, PYTHONPATH=path)
    assert done.returncode == 1
    assert done.stderr == (
        "sprawlctl: tier query needs the sql extra: "
        "run pip install 'duckdb>=2,<3' 'fsspec>=2025.3' 'pytz>=2025.1'\n"
    )


@pytest.mark.medium
@pytest.mark.needs("duckdb")
def test_query_keeps_columns_with_the_same_name(tmp_path: Path) -> None:
    query = "select o.v, p.v, 3 as v_1, 4 as v from (select 1 as v) o, (select 2 as v) p"
    command = "query", query, "--from", filled(tmp_path).url
    assert tier(*command, "-o", "ndjson").stdout == '{"v":1,"v_2":2,"v_1":3,"v_3":4}\n'
    assert tier(*command).stdout.split() == ["V", "V_2", "V_1", "V_3", *"1234"]
    assert tier(*command, "-o", "raw").stdout == "1\n"


@pytest.mark.medium
@pytest.mark.needs("duckdb")
def test_query_reads_json_fields_and_reports_the_newest_message(tmp_path: Path) -> None:
    source = "--from", filled(tmp_path).url
    query = """select v->>'a', 2 as n, 3 as n from (select encode('{"a":1}') as v)"""
    rows = json.loads(tier("query", query, *source, "-o=json").stdout)
    assert rows == [{"(v ->> 'a')": "1", "n": 2, "n_1": 3}]
    newest = json.loads(tier("verify", *source, "-o=json").stdout)["newest"]
    assert f"has messages up to {newest[:19]}Z;" in tier("query", query, *source).stderr
