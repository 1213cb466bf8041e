"""A node that starts empty because its cluster port changed names the previous data directory."""

from tests.support.nodes.process import NodeProcess
from tests.support.ports import free_port


def test_a_new_directory_warns_about_stopped_siblings_only(nodes, fork_server, tmp_path):
    def start():
        port = free_port()
        node = NodeProcess(tmp_path / "data" / str(port), tmp_path / f"{port}.log", bind_port=port)
        node.fork_server = fork_server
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
