"""Starting, stopping, replacing and reloading the processes of the worker command."""

import os
import re
import signal

import httpx
import pytest

from sprawl.tasks.supervisor.command import main
from tests.support.polling import until
from tests.support.ports import free_port
from tests.tasks.command.deployment import is_alive

pytestmark = pytest.mark.medium


def status_of(port, path):
    try:
        return httpx.get(f"http://127.0.0.1:{port}{path}", timeout=60).status_code
    except httpx.ConnectError:
        return None


def is_released(job):
    status = job.status()
    return status.state == "waiting" and not status.attempts


def test_sigterm_lets_running_tasks_finish_and_ends_readiness(shop):
    port = free_port()
    command = shop.start(f"--health={port}")
    running = shop.work.enqueue("gate")
    pid = shop.until_running(running)
    until(lambda: status_of(port, "/ready") == 200)
    for one in (command.process.pid, pid):  # systemd signals every process.
        os.kill(one, signal.SIGTERM)
    until(lambda: status_of(port, "/ready") == 503)
    assert [status_of(port, path) for path in ("/healthz", "/")] == [200, 404]
    shop.open("gate")
    assert command.wait() == 0
    assert running.result(60) == pid
    assert "WARNING" not in command.log


@pytest.mark.parametrize("is_repeated", [False, True])
def test_tasks_that_outlast_the_drain_are_released(shop, is_repeated):
    shop.set_lease(3600)
    command = shop.start(f"--drain-timeout={3600 if is_repeated else 0}")
    jobs = [shop.work.enqueue("gate"), shop.work_async.enqueue("gate")]
    shop.until_running(*jobs)
    command.process.terminate()
    if is_repeated:
        command.until_log("Stopping")
        command.process.send_signal(signal.SIGINT)
    assert command.wait() == 0
    assert (shop.folder / "unwound").exists()
    assert all(map(is_released, jobs))


@pytest.mark.long
def test_a_blocked_process_is_killed_after_the_drain(shop):
    shop.set_lease(3600)
    command = shop.start("--drain-timeout=0")
    job = shop.block.enqueue(3600)
    os.kill(shop.until_running(job), signal.SIGKILL)  # Even a suspect uses no attempt.
    until(lambda: len(shop.runs(job)) == 2)
    command.process.terminate()
    assert command.wait() == 0
    assert is_released(job)


def test_processes_and_their_subprocesses_end_with_a_killed_supervisor(shop):
    command = shop.start()
    subprocess_pid = shop.start_subprocess.enqueue().result(60)
    pid = shop.until_running(shop.block.enqueue(3600))
    command.process.kill()
    until(lambda: not is_alive(pid) and not is_alive(subprocess_pid))


def test_a_process_above_the_memory_limit_is_replaced_and_finishes_its_tasks(shop):
    command = shop.start("--max-memory=150MiB")
    running = shop.work.enqueue("gate")
    pid = shop.until_running(running)
    assert shop.leak.enqueue(150).result(60) == pid
    command.until_log(f"Replacing process {pid}, because its memory has reached")
    until(lambda: shop.work.enqueue().result(60) != pid)
    shop.open("gate")
    assert running.result(60) == pid
    until(lambda: not is_alive(pid))


@pytest.mark.long
def test_processes_are_replaced_one_at_a_time_and_killed_at_the_deadline(shop):
    shop.set_lease(3600)
    command = shop.start("--processes=2", "--concurrency=1", "--max-tasks=1", "--replace-timeout=2")
    command.until_log("is ready", 2)
    first = command.ready_pids()
    # Each process gets one job that finishes, and then one that does not.
    shop.until_running(*(shop.work.enqueue("first") for _ in first))
    jobs = [shop.work.enqueue("second") for _ in first]
    shop.open("first")
    command.until_log("was killed 2 s after it was replaced, because it has run 1 tasks", 2)
    events = re.findall(r"Replacing|was killed", command.log)
    assert events == ["Replacing", "was killed"] * 2
    shop.open("second")
    assert not {job.result(60) for job in jobs} & set(first)


def test_reload_survives_an_import_error(shop):
    source = shop.module.read_text()
    command = shop.start("--reload")
    command.until_log("is ready")
    shop.module.write_text("def (")
    command.until_log("Waiting for a change")
    assert "SyntaxError" in command.log
    definition = "@app.task\ndef added() -> int: return 7\n"
    shop.module.write_text(source + definition)
    exec(definition, {"app": shop.app})
    assert shop.app.tasks["added"].enqueue().result(60) == 7
    command.process.terminate()
    assert command.wait() == 0


@pytest.mark.parametrize(
    ("application", "source", "expected"),
    [
        ("shop", "import missing", "cannot import shop:\nTraceback.*line 1.*named 'missing'"),
        ("absent.tasks:app", "", "no module absent in "),
        ("shop.py:a-b", "", "is not of the form MODULE:ATTRIBUTE"),
        ("shop:other", None, "shop has no sprawl.tasks.App named other; use shop:app"),
    ],
)
def test_an_application_that_cannot_be_imported(shop, application, source, expected):
    if source is not None:
        shop.module.write_text(source)
    command = shop.start(application=application)
    assert command.wait() == 1
    assert re.match(f"(?s)sprawl-worker: .*{expected}", command.log)
    assert "importlib" not in command.log


def test_a_replacement_that_cannot_import_stops_the_command(shop):
    command = shop.start("--max-tasks=1")
    command.until_log("is ready")
    shop.module.write_text("raise ValueError('broken deployment')")
    shop.work.enqueue().result(60)
    assert command.wait() == 1
    assert command.log.endswith("ValueError: broken deployment\n")


@pytest.mark.long
def test_processes_that_die_during_their_start_stop_the_command(shop):
    dies = "import os, sys\nif sys.argv[0].endswith('child.py'): os._exit(9)\n"
    shop.module.write_text(dies + shop.module.read_text())
    command = shop.start()
    assert command.wait() == 1
    assert command.log.endswith("during their start; the last one exited with status 9\n")


def test_a_memory_limit_that_the_import_exceeds(shop):
    command = shop.start("--max-memory=1MiB")
    assert command.wait() == 1
    assert "MiB to import shop:app, which is above --max-memory" in command.log


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--processes=0", "'0' must be at least 1"),
        ("--max-memory=lots", "'lots' is not a size"),
        ("--drain-timeout=-1", "'-1' must be at least 0"),
        ("--health=localhost", "'localhost' is not a whole number"),
    ],
)
def test_invalid_options(capsys, option, expected):
    with pytest.raises(SystemExit, match="2"):
        main(["shop:app", option])
    assert expected in capsys.readouterr().err
