"""``sprawlctl health`` and ``doctor`` give the reason for every status other than ok."""

import json
import sys

import pytest

from sprawl.cli.ctl.app import main
from sprawl.client import Client

USAGE = {"cpu_usage": 97.2, "memory_usage": 0.4}


@pytest.fixture
def run(monkeypatch, capsys):
    def with_response(body, *arguments):
        async def get(_client, _path):
            return {"members": [], "problems": [], **body}

        monkeypatch.setattr(Client, "get", get)
        return main(list(arguments)), capsys.readouterr().out

    return with_response


@pytest.mark.parametrize("command", ["health", "doctor"])
@pytest.mark.parametrize(
    ("status", "usage", "detail"),
    [
        ("ok", USAGE, ""),
        ("warning", USAGE, "high CPU or memory usage on its host (CPU 97%, memory 40%)"),
        ("warning", None, "high CPU or memory usage on its host"),
    ],
)
def test_a_warning_has_a_reason(run, command, status, usage, detail):
    code, output = run({"status": status, "system_health": usage}, command, "-o", "json")
    row = json.loads(output)[0]
    assert (code, row["status"], row["detail"]) == (0, status, detail)


def test_an_object_store_error_is_escaped_on_a_terminal(run, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    problem = {"code": "bucket_unreachable", "severity": "critical", "node_id": "a", "action": ""}
    code, output = run({"problems": [problem | {"detail": "bad\x1b[2J"}]}, "doctor")
    assert code == 1
    assert r"bad\x1b[2J" in output


@pytest.mark.parametrize(("others", "expected"), [([], 0), (["old_transaction"], 1)])
def test_blocked_uploads_alone_do_not_fail_doctor(run, others, expected):
    problem = {"severity": "warning", "node_id": "a", "action": "", "detail": ""}
    problems = [problem | {"code": code} for code in ("uploads_blocked", *others)]
    code, output = run({"problems": problems}, "doctor")
    assert code == expected
    assert "uploads_blocked" in output


@pytest.mark.parametrize(("others", "expected"), [([], 0), (["under_replicated_slots"], 1)])
def test_an_ignored_problem_is_reported_and_hides_no_other(run, others, expected):
    problem = {"severity": "warning", "node_id": "a", "action": "", "detail": ""}
    problems = [problem | {"code": code} for code in ("disk_nearly_full", *others)]
    code, output = run({"problems": problems}, "doctor", "--ignore", "disk_nearly_full")
    assert code == expected
    assert "disk_nearly_full" in output


@pytest.mark.parametrize("has_authentication", [False, True])
def test_doctor_warns_about_proxies_without_authentication(run, has_authentication):
    code, output = run({"authentication": has_authentication}, "doctor")
    assert (code, "-tcpProxies" in output) == (0, not has_authentication)
