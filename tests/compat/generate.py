"""Write ``frozen/VERSION`` by running a release.

    .venv/bin/python -m tests.compat.generate "$(scripts/older.sh a16181d2)" TARGET...

A target is the name of a case, ``contexts``, ``keys``, ``scram``, ``journals``,
``large-log`` or ``outbox``.

Each archive holds the data directories, the bucket and backup if any, and ``expected.json``, which records
what the release served. Run this to add a case, never to make a failing test pass.
"""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import httpx

from sprawl.backup.log_archive import read_states
from sprawl.cloud.store.layout import MERGED_BUILD_PREFIX
from sprawl.log.store.log_store import FORMAT_STATE
from sprawl.log.store.state_store import decode_counter, first_states
from tests.compat import (
    history,
    job_batches,
    job_controls,
    jobs,
    mirrors,
    queues,
    sqs_queues,
    time_index,
    transactions,
    users,
)
from tests.compat.cases import (
    CASES,
    DEADLINE_S,
    FROZEN,
    JOURNAL_DIGESTS,
    LARGE_LOG,
    OUTBOX,
    RELEASES,
    call,
    is_formed,
    large_log_payloads,
    pull,
    read,
)
from tests.compat.deployment import unpack
from tests.compat.features import write_features
from tests.support.api.compaction import compact, crash_during_compaction
from tests.support.cloud.merging import merge_segments
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import SETTLE_S, until_settled
from tests.support.polling import until
from tests.support.programs.postgresql import run_postgresql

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
        until(lambda node=node: is_formed(node, case.nodes), timeout_s=180)
    return nodes.all[0]


def _grow(case, nodes, folder, release, count, headers=None, **settings):
    """Start nodes of 0.2.0 or later until there are ``count``."""
    for number in range(len(nodes.all), count):
        node = nodes.make(f"n{number}", *nodes.all[:1], **case.settings(folder) | settings)
        # The release's own test program compacts recent messages, and can crash while it does.
        node.root, node.program = release, "release-compacting"
        if case.release != "0.2.0":
            node.program = "release"
            node.settings["SPRAWL_TRANSACTION_MAX_TIMEOUT_S"] = str(DEADLINE_S)
            node.settings["COMPAT_HOOK"] = case.hook
            node.settings["CRASH_STEP"] = "after-write" if number == 1 else ""
        if case.hook == "finalization":
            # Members are finalized in the order in which they joined.
            node.start()
        else:
            node.spawn()
    if case.processes > 1:
        until(lambda: is_formed(nodes.all[0], count), timeout_s=SETTLE_S)
    return _until_ready(nodes.all, headers)


def _until_ready(nodes, headers=None):
    if len(nodes) > 1:
        until_settled(nodes, headers)
    until(nodes[0].is_ready)
    return nodes[0]


def _run(release, *arguments, cwd=None, **variables):
    """Run Python with the release's modules, and return its output."""
    variables = os.environ | variables | {"PYTHONPATH": str(release)}
    command = [sys.executable, *map(str, arguments)]
    return subprocess.check_output(command, env=variables, cwd=cwd or release, text=True)


def _ctl(release, *arguments):
    return _run(release, "-m", "sprawl.cli.ctl", *arguments).strip()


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


def _move(node, tier, topics=TOPICS):
    for topic in topics:
        call(node, "POST", "/store/tiers", {"topic": topic, "tier": tier})


def _tier(node, index):
    return call(node, "GET", "/v1/tiers")["tiers"][index]


def _upload(nodes, topics=TOPICS):
    _move(nodes[0], "cloud", topics)
    until(lambda: not any(_tier(one, at)["messages"] for one in nodes for at in (0, 1)))


def _compact(node):
    """Make most of a window garbage, so that the release cleans it."""
    call(node, "PUT", "/v1/topics/garbage", {"retention": {"age_s": 1}})
    call(node, "POST", "/v1/topics/garbage/messages", content=b"." * 900_000)
    call(node, "POST", "/store/tiers", {"topic": "garbage", "tier": "disk"})
    until(lambda: call(node, "POST", "/store/compact") and _log_format(node) == 3)


def _log_format(node):
    (state,) = first_states(node.directory, [FORMAT_STATE])
    return state and decode_counter(*state)


def _populate(case, nodes):
    node = nodes[0]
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
    elif case.cloud and case.hook != "mid-upload":
        _upload(nodes)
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
        if node.is_running():
            node.signal(signal.SIGKILL if case.killed else signal.SIGTERM)
    for node in nodes:
        assert node.wait(60) == (-signal.SIGKILL if case.killed else 0)


def _portable(entry):
    """Drop file ownership, and the link to the reader table in shared memory."""
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return None if entry.issym() else entry


def _pack(folder, expected, name):
    (folder / "expected.json").write_text(json.dumps(expected))
    with tarfile.open(name, "w:xz") as archive:
        for path in sorted(folder.iterdir()):
            if path.suffix != ".log":
                archive.add(path, path.name, filter=_portable)


def _run_first_release(case, nodes, folder, release):
    first = _start(case, nodes, folder, release)
    expected = _populate(case, nodes.all)
    levels = re.findall(r"feature level is (\d+)", first.log.read_text())
    assert max(map(int, levels), default=1) == case.level, levels
    return expected


def _compact_keys(nodes):
    for node in nodes:
        compact(node)
    return len(read(nodes[0], "state")[0]) == 4 * 30


def _write_users(case, nodes, folder, release):
    """Start the cluster with authentication, store users, and restart it without."""
    auth_file = folder / "auth.conf"
    admin = _ctl(release, "token", "create", "ops", "--admin", "--file", auth_file)
    headers = {"Authorization": f"Bearer {admin}"}
    secured = {"SPRAWL_AUTH_FILE": str(auth_file), "SPRAWL_DISABLE_AUTHENTICATION": "false"}
    first = _grow(case, nodes, folder, release, case.nodes, headers, **secured)
    expected = {"admin": admin, "users": users.write(first, admin)}
    _stop(replace(case, killed=False), nodes.all)
    for node in nodes.all:
        del node.settings["SPRAWL_AUTH_FILE"]
        node.settings["SPRAWL_DISABLE_AUTHENTICATION"] = "true"
        if case.release == "0.6.0":
            node.settings["SPRAWL_STRICT_ACCESS"] = "false"
        node.spawn()
    _until_ready(nodes.all)
    return expected


def _has_time_index(node, release):
    """Return whether the cluster has stored a page of a time index. A backup shows that."""
    with tempfile.TemporaryDirectory() as backup:
        _ctl(release, "backup", "create", backup, "-n", node.url, "--quiet")
        states = read_states(Path(backup, "log/states"))
        return any(time_index.is_page_state(name) for name, _ in states)


def _merge(nodes, folder):
    merge_segments(nodes)
    return any(folder.glob(f"objects/*/sprawl/*/data/*/{MERGED_BUILD_PREFIX}*"))


def _interrupt_finalization(nodes):
    """Leave one node finalized, one that has not announced its stored level, and one unchanged."""
    assert httpx.post(f"{nodes[0].url}/v1/cluster:upgrade", timeout=60).status_code == 503
    nodes[1].wait(60)
    stored = [json.loads((node.directory / "node.json").read_text()) for node in nodes]
    assert [one.get("feature_level") for one in stored] == [12, 12, None]
    members = call(nodes[0], "GET", "/v1/cluster")["members"]
    assert [member["feature_level"] for member in members] == [12, 11, 11]


def _run_later_release(case, nodes, folder, release):
    expected = _write_users(case, nodes, folder, release) if case.has_users else {}
    first = _grow(case, nodes, folder, release, case.nodes - (case.hook == "floors"))
    if case.has_users:
        expected["mirrors"] = mirrors.write(first)
        time_index.write(nodes.all)
        until(lambda: _has_time_index(first, release))
        if case.cloud:
            # A merge needs more than one upload.
            _upload(nodes.all, expected["mirrors"]["messages"])
    expected["features"] = write_features(first)
    if case.has_deadlines:
        expected["jobs"] = jobs.write(first, has_paused_schedule=case.has_job_lifecycle)
        expected["transactions"] = transactions.write_ended(nodes.all)
    if case.has_queues:
        expected["queues"] = queues.write(first)
        _run(release, "-c", queues.CELERY_PRODUCER, first.url)
    if case.has_job_lifecycle:
        expected["history"] = history.write(first)
        expected["job_batches"] = job_batches.write(first)
        expected["job_controls"] = job_controls.write(first)
        expected["sqs_queues"] = sqs_queues.write(first)
    expected |= _populate(case, nodes.all)
    if case.hook == "compaction":
        assert any(crash_during_compaction(node, 2) for node in nodes.all)
    else:
        until(lambda: _compact_keys(nodes.all))
    if case.hook == "quarantine":
        for number in range(3):
            call(first, "POST", "/v1/topics/tail/messages", content=f"unsealed-{number}")
        until(lambda: all(len(read(node, "tail")[0]) == 3 for node in nodes.all))
    if case.hook == "floors":
        _grow(case, nodes, folder, release, case.nodes)
        old = nodes.all[:-1]
        until(
            lambda: all(first_states(node.directory, [b"floor:"])[0] for node in old),
            timeout_s=SETTLE_S,
        )
    if case.hook == "finalization":
        _interrupt_finalization(nodes.all)
    if case.has_users and case.cloud:
        until(lambda: _merge(nodes.all, folder))
    base = folder / "base"
    if case.has_users and case.backup:
        _ctl(release, "backup", "create", base, "-n", first.url)
    if case.has_deadlines:
        expected["transactions"] |= transactions.write_open(nodes.all)
    if case.backup:
        options = ("--base", base) if case.has_users else ()
        _ctl(release, "backup", "create", folder / "backup", "-n", first.url, *options)
    if base.exists():
        for reused in ("log/entries-*", "objects/data/*/*"):
            assert any(file.stat().st_nlink > 1 for file in base.glob(reused)), reused
        shutil.rmtree(base)
    assert not case.cloud or any(folder.glob("objects/*/sprawl/*/_sprawl/owner/0*"))
    return expected


def _quarantine(node):
    """Corrupt a stopped replica's unsealed entries, and start it without peers to repair them."""
    for file in (node.directory / "log/data.mdb", node.directory / "log/journal"):
        file.write_bytes(file.read_bytes().replace(b"unsealed-0", b"UNSEALED-0"))
    node.start("/status")
    assert (node.directory / "log.damaged").exists(), node.log.read_text()
    node.kill()


def freeze_case(case, nodes, folder, release):
    run = _run_first_release if case.release == "0.1.0" else _run_later_release
    expected, first = run(case, nodes, folder, release), nodes.all[0]
    _stop(case, nodes.all)
    expected["stopped_ns"] = time.time_ns()
    if case.hook == "quarantine":
        _quarantine(nodes.all[1])
    assert case.diskless or _log_format(first) == case.log_format, _log_format(first)
    _pack(folder, expected, case.archive)


def freeze_large_log(nodes, folder, release):
    """Freeze a single node whose ``log`` database has a branch page."""
    node = nodes.make("n0", SPRAWL_ENABLE_AI="false")
    node.root = release
    node.start()
    for number, payload in enumerate(large_log_payloads()):
        call(node, "POST", "/v1/topics/large/messages", content=payload)
        if number % 25 == 24:
            call(node, "POST", "/store/tiers", {"topic": "large", "tier": "disk"})
            until(lambda: not _tier(node, 0)["messages"])
    node.kill()
    _pack(folder, {}, LARGE_LOG)


def freeze_journals(folder, release):
    """Record what the release computes from the Raft journals of every cluster."""
    digests, script = {}, Path(__file__).with_name("raft_replay.py")
    for case in CASES:
        if case.nodes * case.processes > 1:
            unpack(case.archive, folder / case.id)
            digests[case.id] = json.loads(_run(release, "-P", script, folder / case.id))
    JOURNAL_DIGESTS.write_text(json.dumps(digests, indent=1) + "\n")


def freeze_outbox(nodes, folder, release):
    """Freeze an outbox in each database, and the node to which some of its rows were published."""
    node = nodes.make("n0", SPRAWL_ENABLE_AI="false")
    node.root = release
    node.start()
    script = Path(__file__).with_name("outbox_rows.py")
    with run_postgresql() as server:
        urls = {"sqlite": f"sqlite:///{folder}/shop.db", "postgresql": server.url}
        expected = {
            name: json.loads(_run(release, "-P", script, url, node.url, name))
            for name, url in urls.items()
        }
        server.query("DROP FUNCTION fail")
        dump = subprocess.check_output([f"{server.programs}/pg_dump", "-O", server.url], text=True)
    # Older versions of psql do not know these commands.
    (folder / "shop.sql").write_text(re.sub(r"(?m)^\\(un)?restrict .*\n", "", dump))
    assert node.stop() == 0
    _pack(folder, expected, OUTBOX)


def freeze_keys(folder, release, version):
    """Freeze an auth file, a rotated key pair and a payload encrypted before the rotation."""

    def ctl(line):
        return _run(release, "-m", "sprawl.cli.ctl", *line.split(), cwd=folder).strip()

    rights = {
        "admin": "--admin",
        "shop": "--publish orders.> --request-rate 500 --publish-rate 10MiB --connections 50",
        "billing": "--read orders.> --describe audit.* --subscription billing-* --expires 2099-01-01",
        "grafana": "--monitor",
        "revoked": "--admin",
    }
    tokens = {
        name: ctl(f"token create {name} --file auth.conf {it}") for name, it in rights.items()
    }
    ctl("token revoke revoked --file auth.conf")
    ctl("key generate billing")
    encrypt = (
        "from sprawl.client.encryption import Encryption; "
        "print(Encryption(recipients=['billing.pub']).encrypt('card 4242', key='order-1').hex())"
    )
    envelope = _run(release, "-c", encrypt, cwd=folder).strip()
    ctl("key rotate billing")
    _pack(folder, {"tokens": tokens, "envelope": envelope}, FROZEN / version / "keys.tar.xz")


def freeze_scram(folder, release, version):
    """Freeze an auth file with the verifiers of a generated token and of a given password."""

    def create(line):
        command = f"-m sprawl.cli.ctl token create {line} --file auth.conf --publish orders"
        return _run(release, *command.split(), cwd=folder).strip()

    passwords = {"shop": create("shop --scram"), "billing": "correct horse"}
    (folder / "password").write_text(passwords["billing"])
    create("billing --password-file password")
    _pack(folder, passwords, FROZEN / version / "scram.tar.xz")


def freeze_contexts(folder, release, version):
    """Freeze a selected context with every field, and another with a token of ``auth.conf``."""

    def ctl(line):
        arguments = ("-m", "sprawl.cli.ctl", *line.split())
        return _run(release, *arguments, cwd=folder, XDG_CONFIG_HOME=str(folder / "config")).strip()

    token = ctl("token create shop --file auth.conf --publish orders")
    ctl(f"context save local -n http://127.0.0.1:8080 --token {token}")
    # A context stores only the paths of its TLS files, but they must be valid when it is saved.
    with tempfile.TemporaryDirectory() as tls:
        request = "req -x509 -newkey ed25519 -nodes -subj /CN=shop -keyout tls.key -out tls.crt"
        subprocess.run(["openssl", *request.split()], cwd=tls, check=True)
        shutil.copy(f"{tls}/tls.crt", f"{tls}/ca.crt")
        ctl(
            "context save prod -n https://n1.example.com:8080,https://n2.example.com:8080 "
            f"--select --description Zürich --token {token} "
            f"--ca-file {tls}/ca.crt --cert-file {tls}/tls.crt --key-file {tls}/tls.key"
        )
    expected = {name: json.loads(ctl(f"context show {name} -o json")) for name in ("local", "prod")}
    for details in expected.values():
        del details["path"]
    _pack(folder, expected, FROZEN / version / "contexts.tar.xz")


def main(release, *names):
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    # httpx would load the CA bundle for every request, which costs more than the request.
    os.environ.pop("SSL_CERT_FILE", None)
    os.environ["SSL_CERT_DIR"] = ssl.get_default_verify_paths().openssl_capath
    release = Path(release).resolve()
    (version,) = (version for version, revision in RELEASES.items() if revision == release.name)
    cases = {case.name: case for case in CASES if case.release == version}
    (FROZEN / version).mkdir(exist_ok=True)
    for name in names:
        with tempfile.TemporaryDirectory() as folder, closing(Nodes(Path(folder))) as nodes:
            if name == "large-log":
                freeze_large_log(nodes, Path(folder), release)
            elif name == "outbox":
                freeze_outbox(nodes, Path(folder), release)
            elif name == "contexts":
                freeze_contexts(Path(folder), release, version)
            elif name == "scram":
                freeze_scram(Path(folder), release, version)
            elif name == "journals":
                freeze_journals(Path(folder), release)
            elif name == "keys":
                freeze_keys(Path(folder), release, version)
            else:
                freeze_case(cases[name], nodes, Path(folder), release)


if __name__ == "__main__":
    main(*sys.argv[1:])
