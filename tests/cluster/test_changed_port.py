"""A node that starts empty because its cluster port changed names the previous data directory."""

import pytest

from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.programs.in_process_ctl import sprawlctl

__all__ = ["sprawlctl"]  # fixtures


def test_a_new_directory_warns_about_stopped_siblings_only(nodes, tmp_path):
    def start():
        port = free_port()
        node = NodeProcess(tmp_path / "data" / str(port), tmp_path / f"{port}.log", bind_port=port)
        nodes.all.append(node)
        node.start()
        return node

    old, running = start(), start()
    assert "starting empty" not in running.log.read_text()
    old.kill()
    new = start()
    new.kill()
    new.start()
    (warning,) = [line for line in new.log.read_text().splitlines() if "starting empty" in line]
    assert str(old.directory) in warning
    assert f"-bindPort={old.bind_port}" in warning


@pytest.mark.long
def test_a_restore_is_not_bypassed_by_another_port(nodes, sprawlctl, tmp_path):
    source, backup, target = nodes.start("source"), str(tmp_path / "backup"), tmp_path / "restored"
    sprawlctl("-n", source.url, "pub", "kept", "x")
    assert sprawlctl("-n", source.url, "backup", "create", backup).status == 0
    right, wrong = (NodeProcess(target, tmp_path / f"{name}.log") for name in ("right", "wrong"))
    nodes.all += [right, wrong]
    done = sprawlctl(
        "backup",
        "restore",
        backup,
        "--take-over",
        f"--path={target}",
        f"--bindPort={right.bind_port}",
    )
    assert f"sprawl -bindPort={right.bind_port} -diskStoragePath={target}" in done.err

    with pytest.raises(StartFailed, match=f"Start with -bindPort={right.bind_port}"):
        wrong.start()
    assert not (target / str(wrong.bind_port)).exists()
    right.start()
    assert sprawlctl("-n", right.url, "topic", "ls", "-o=raw").out == "kept\n"
    assert right.stop() == 0

    with pytest.raises(StartFailed, match="holds the data of a stopped node"):
        wrong.start()

    # The directory may be shared on purpose. Every start still warns.
    (target / str(wrong.bind_port)).mkdir()
    for count in (1, 2):
        wrong.start()
        until(lambda count=count: wrong.log.read_text().count(" ready: ") == count)
        *before, _ = wrong.log.read_text().rpartition(" ready: ")[0].splitlines()
        assert before[-1].endswith(f"restart with -bindPort={right.bind_port}")
        assert wrong.stop() == 0
