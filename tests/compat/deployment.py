"""Start nodes on a frozen deployment, and compare what they serve with what the release served."""

import json
import tarfile

from tests.compat.cases import call, is_formed, read
from tests.support.polling import until


def unpack(archive, folder):
    """Extract an archive and return its ``expected.json``."""
    with tarfile.open(archive) as files:
        files.extractall(folder)
    return json.loads((folder / "expected.json").read_text())


def spawn(nodes):
    """Start the nodes on their unpacked directories, without waiting."""
    ports = [node.bind_port + at for node in nodes for at in range(len(_directories(node)))]
    for node in nodes:
        # A node adopts data written under another port only from a subdirectory named for its own.
        for at, directory in reversed(list(enumerate(_directories(node)))):
            data = directory.rename(directory.with_suffix(".frozen"))
            directory.mkdir()
            data.rename(directory / str(node.bind_port + at))
        if len(ports) > 1:
            node.settings["SPRAWL_CLUSTER_SEEDS"] = ",".join(f"127.0.0.1:{port}" for port in ports)
        node.spawn()


def _directories(node):
    """Return the unpacked directory of each process."""
    return [node.directory, *sorted(node.directory.glob("process-*"))]


def start(nodes):
    spawn(nodes)
    for node in nodes:
        until(node.is_ready)
        until(lambda node=node: is_formed(node, len(nodes)))


def assert_matches(actual, expected, path):
    """Compare JSON values, allowing fields that were added since the release."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            assert_matches(actual[key], value, f"{path}.{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for index, value in enumerate(expected):
            assert_matches(actual[index], value, f"{path}[{index}]")
    else:
        assert actual == expected, path


def assert_readable(node, expected):
    for topic, messages in expected["messages"].items():
        assert_matches(read(node, topic)[0], messages, topic)
        later = [one for one in messages if one["id"] not in expected["before_cursors"]]
        assert_matches(read(node, topic, expected["cursors"][topic])[0], later, f"{topic} cursor")
    for path, response in expected["responses"].items():
        assert_matches(call(node, "GET", path), response, path)


def pending_ids(expected):
    """Return the sorted ids of the messages that the subscription ``work`` has not acknowledged."""
    ids = {message["id"] for messages in expected["messages"].values() for message in messages}
    return sorted(ids - set(expected["acked"]))
