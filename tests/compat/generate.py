"""Write ``frozen/`` by running the release.

    .venv/bin/python -m tests.compat.generate "$(scripts/older.sh 7a31de9f)" [CASE | names]...

Each archive holds the data directories, the bucket if any, and ``expected.json``, which records
what the release served. Run this to add a case, never to make a failing test pass.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import httpx

from sprawl.log.store import FORMAT_STATE, counter_of, first_states
from tests.cluster.conftest import Nodes, until
from tests.compat.cases import CASES, FROZEN, call, is_formed, pull, read
from tests.compat.http_names import http_names

TOPICS = {"orders": 8, "audit.eu": 1}


def _start(case, nodes, folder, release):
    for number in range(case.nodes):
        node = nodes.make(f"n{number}", *nodes.all[:1], **case.settings(folder))
        node.root, node.program = release, "release"
        node.settings["COMPAT_HOOK"] = case.hook
        if case.level == 7:
            # Windows are pruned once they reach this age.
            node.settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "1"
        node.start()
    for node in nodes.all:
        until(lambda node=node: is_formed(node, case.nodes), 180)
    return nodes.all[0]


def _publish(node, phase):
    for topic, partitions in TOPICS.items():
        for number in range(8):
            key = f"{phase}-{number}"
            headers = {"Idempotency-Key": key, "Sprawl-Partition": str(number % partitions)}
            if partitions == 1:
                headers = {"Sprawl-Key": key}
            content = f"{key} é".encode().ljust(2000, b".") if number else b"\xff\0" + key.encode()
            call(node, "POST", f"/v1/topics/{topic}/messages", content=content, headers=headers)


def _consume(node):
    """Acknowledge messages out of order and return their ids."""
    messages = pull(node, 12)
    acked = messages[1::2]
    for verb, chosen in (("ack", acked), ("nack", messages[::2])):
        body = {"ack_ids": [message["ack_id"] for message in chosen]}
        call(node, "POST", f"/v1/subscriptions/work:{verb}", body)
    return [message["id"] for message in acked]


def _move(node, tier):
    for topic in TOPICS:
        call(node, "POST", "/store/tiers", {"topic": topic, "tier": tier})


def _tier(node, index):
    return call(node, "GET", "/v1/tiers")["tiers"][index]


def _compact(node):
    """Make most of a window garbage, so that the release cleans it."""
    call(node, "PUT", "/v1/topics/garbage", {"retention": {"age_s": 1}})
    call(node, "POST", "/v1/topics/garbage/messages", content=b"." * 900_000)
    call(node, "POST", "/store/tiers", {"topic": "garbage", "tier": "disk"})
    until(lambda: call(node, "POST", "/store/compact") and _log_format(node) == 3)


def _log_format(node):
    (state,) = first_states(node.directory, [FORMAT_STATE])
    return state and counter_of(*state)


def _populate(case, node):
    for topic, partitions in TOPICS.items():
        call(node, "PUT", f"/v1/topics/{topic}", {"partitions": partitions})
    call(node, "PUT", "/v1/subscriptions/work", {"topics": list(TOPICS), "from": "earliest"})
    group = {"group_id": "billing", "topic": "audit.eu"}
    call(node, "POST", "/consumer-groups", group | {"members": ["a", "b"]})
    if case.level == 3:
        url, headers = f"{node.url}/v1/topics/quorum/messages", {"Sprawl-Durability": "quorum"}
        until(lambda: httpx.post(url, headers=headers).headers.get("Sprawl-Durability") == "quorum")
    _publish(node, "old")
    early = {topic: read(node, topic) for topic in TOPICS}
    if case.log_format == 3:
        _compact(node)
    elif case.cloud and not case.hook:
        _move(node, "cloud")
        until(lambda: _tier(node, 2)["messages"] == 16)
    elif not case.diskless and case.level != 7:
        _move(node, "disk")
    acked = _consume(node)
    call(node, "POST", "/offsets", group | {"offset": 3})
    _publish(node, "new")
    configured = ["/v1/subscriptions/work", *(f"/v1/topics/{topic}" for topic in TOPICS)]
    responses = {path: {"config": call(node, "GET", path)["config"]} for path in configured}
    for path in ("/consumer-groups/billing", "/offsets/audit.eu/billing"):
        responses[path] = call(node, "GET", path)
    responses["/v1/cluster"] = {"cluster_id": call(node, "GET", "/v1/cluster")["cluster_id"]}
    return {
        "messages": {topic: read(node, topic)[0] for topic in TOPICS},
        "cursors": {topic: cursor for topic, (_, cursor) in early.items()},
        "before_cursors": [message["id"] for messages, _ in early.values() for message in messages],
        "acked": acked,
        "responses": responses,
    }


def _stop(case, nodes):
    if case.level == 7 and not case.hook:
        until(lambda: all(_tier(node, 1)["shed_bytes"] for node in nodes))
    if case.hook == "mid-upload":
        with suppress(httpx.ReadTimeout):
            httpx.post(f"{nodes[0].url}/store/tiers", json={"topic": "orders", "tier": "cloud"})
    if case.hook.startswith("mid-"):
        until(lambda: any("suspended by hook" in node.log.read_text() for node in nodes))
    for node in nodes:
        node.signal(signal.SIGKILL if case.killed else signal.SIGTERM)
    for node in nodes:
        assert node.wait(60) == (-signal.SIGKILL if case.killed else 0)


def _portable(entry):
    """Drop file ownership, and the link to the reader table in shared memory."""
    return None if entry.issym() else entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def freeze_case(case, nodes, folder, release):
    first = _start(case, nodes, folder, release)
    (folder / "expected.json").write_text(json.dumps(_populate(case, first)))
    _stop(case, nodes.all)
    levels = re.findall(r"feature level is (\d+)", first.log.read_text())
    assert max(map(int, levels), default=1) == case.level, levels
    assert case.diskless or _log_format(first) == case.log_format, _log_format(first)
    with tarfile.open(case.archive, "w:xz") as archive:
        for path in sorted(folder.iterdir()):
            if path.suffix != ".log":
                archive.add(path, path.name, filter=_portable)


def freeze_names(nodes, release):
    command = [sys.executable, Path(__file__).with_name("python_names.py")]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(release)})
    (FROZEN / "python-names.txt").write_bytes(output)
    node = nodes.make("n0")
    node.root = release
    node.start()
    (FROZEN / "http-names.txt").write_text("\n".join(sorted(set(http_names(node)))) + "\n")


def main(release, *names):
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    release, cases = Path(release).resolve(), {case.name: case for case in CASES}
    for name in names or ["names", *cases]:
        with tempfile.TemporaryDirectory() as folder, closing(Nodes(Path(folder))) as nodes:
            if name == "names":
                freeze_names(nodes, release)
            else:
                freeze_case(cases[name], nodes, Path(folder), release)


if __name__ == "__main__":
    main(*sys.argv[1:])
