"""``sprawlctl backup`` against real nodes."""

import json
import os
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from msgspec import msgpack

from tests.cluster.backup_workload import assert_filled, bucket_options, fill
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import ask, payloads, store
from tests.support.cloud import servers
from tests.support.cloud.queries import BUCKET, settings_of
from tests.support.nodes.cluster import DISKLESS, Nodes, until_all_vote
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until
from tests.support.programs.nginx import nginx_proxy


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def step(node, body, **options):
    return httpx.post(f"{node.url}/v1/node/backup", json=body, timeout=60, **options)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("source"))
    try:
        fill(node := nodes.start("source"))
        yield node
    finally:
        nodes.close()


@pytest.fixture(scope="module")
def backup(source):
    create_backup(source, path := source.directory.parent / "backup")
    return path


def test_restore_returns_messages_topics_and_subscription_progress(source, backup, nodes):
    verified = sprawlctl("backup", "verify", backup, "-o", "json")
    assert json.loads(verified.stdout)["faults"] == 0
    assert "Verifying" in verified.stderr
    restored = restore_and_start(nodes.make("restored"), backup)
    assert_filled(restored)
    read = "/v1/topics/jobs/messages"
    assert ask(restored, read)["messages"] == ask(source, read)["messages"]
    assert ask(restored, "/v1/cluster")["cluster_id"] != ask(source, "/v1/cluster")["cluster_id"]


def test_existing_files_are_never_overwritten(source, backup, tmp_path):
    (tmp_path / "node.json").write_text("keep")
    for words in (
        ("create", tmp_path, "-n", source.url),
        ("restore", backup, "--take-over", "--path", tmp_path),
    ):
        assert "not empty" in sprawlctl("backup", *words, status=1).stderr
        assert files_in(tmp_path) == {tmp_path / "node.json": b"keep"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        (
            f"log/entries-{1 << 32:020}",
            lambda data: data.replace(b"job-7", b"job-8"),
            "checksum mismatch",
        ),
        ("log/states", lambda data: data[:-1], "size is"),
        ("backup.json", None, "not a complete backup"),
        ("backup.json", lambda data: data.replace(b"false", b"true"), "checksum mismatch"),
        ("backup.json", lambda data: data.replace(b"log/entries", b"../entries"), "unexpected"),
        ("backup.json", lambda data: data.replace(b'"format": 4', b'"format": 5'), "format 5"),
    ],
)
def test_a_corrupt_backup_is_reported_and_not_restored(backup, tmp_path, name, change, message):
    copy = shutil.copytree(backup, tmp_path / "copy")
    if change is None:
        (copy / name).unlink()
    else:
        (copy / name).write_bytes(change((copy / name).read_bytes()))
    for words in (("verify", copy), ("restore", copy, "--take-over", "--path", tmp_path / "data")):
        assert message in sprawlctl("backup", *words, status=1).stderr
    assert not (tmp_path / "data").exists()


def test_one_backup_runs_at_a_time(source, tmp_path):
    (leader,) = msgpack.decode(step(source, {"step": "begin", "session": "x"}).content)["leaders"]
    first = {"session": "first", "node": leader}
    assert step(source, first | {"step": "pause"}).status_code == 200
    try:
        second = sprawlctl("backup", "create", tmp_path / "second", "-n", source.url, status=1)
    finally:
        assert step(source, first | {"step": "abort"}).status_code == 200
    assert "another backup" in second.stderr
    assert not (tmp_path / "second").exists()
    assert step(source, first | {"step": "entries"}).status_code == 404


def test_the_endpoint_rejects_proxied_and_malformed_requests(source):
    proxied = {"X-Forwarded-For": "127.0.0.1"}
    assert step(source, {"step": "list_objects"}, headers=proxied).status_code == 403
    for body in ({}, {"step": "begin"}, {"step": "read_object", "key": "../other"}, [1]):
        assert step(source, body).json()["code"] == "invalid_member"


def test_a_node_without_a_disk_tier_cannot_be_backed_up(nodes, tmp_path):
    node = nodes.start("memory", **DISKLESS)
    failed = sprawlctl("backup", "create", tmp_path / "backup", "-n", node.url, status=1)
    assert "needs the disk tier" in failed.stderr


def test_an_empty_node_can_be_backed_up(nodes, tmp_path):
    create_backup(nodes.start("empty"), tmp_path / "backup")
    restored = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    store(restored, "t", "first")
    assert payloads(restored, "t") == ["first"]


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_corrupt_last_message_fails_the_backup_unless_skipped(nodes, tmp_path, is_killed):
    """After a kill, recovery finds the corruption and leaves the message out of the index."""
    node = nodes.start("original")
    store(node, "t", "intact")
    store(node, "t", "corrupted" * 20_000)
    store(node, "other", "x" * 200_000)
    if is_killed:
        node.kill()
    else:
        move_to("disk", node, "t")
        node.stop()
    for file in (node.directory / "log/files").iterdir():
        file.write_bytes(file.read_bytes().replace(b"corruptedcorrupted", b"corruptedCORRUPTED"))
    node.start()
    words = ("backup", "create", tmp_path / "backup", "-n", node.url)
    assert "offset 1 of topic" in sprawlctl(*words, status=1).stderr
    assert sprawlctl(*words, "--skip-damaged").stderr.count("not in this backup") == 1

    restored = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    store(restored, "t", "new")
    page = ask(restored, "/v1/topics/t/messages?from=earliest")
    assert [message["payload"] for message in page["messages"]] == ["intact", "new"]
    assert page["messages"][1]["offset"] > 1
    assert [(gap["from"], gap["reason"]) for gap in page["gaps"]] == [(1, "damaged")]


def server_log(count):
    """Yield access log lines mixed with JSON, stack traces, repeats, blank and very long lines."""
    rng, time = random.Random(1), datetime(2026, 3, 1, tzinfo=UTC)
    for number in range(count):
        time += timedelta(milliseconds=rng.randrange(900))
        path = rng.choice(["/", "/search?q=caf%C3%A9&page=2", "/users/auth0|123", "/商品/42"])
        yield (
            f'192.0.2.{rng.randrange(255)} - - [{time:%d/%b/%Y:%H:%M:%S %z}] "GET {path} HTTP/1.1" '
            f'{rng.choice([200, 200, 304, 502])} {rng.randrange(90_000)} "-" "curl/8.5.0"'
        )
        if number % 500 == 0:
            yield json.dumps({"level": "error", "path": "C:\\temp", "body": "x" * 5 * number})
            yield "java.io.IOException: Verbindung zurückgesetzt 💥  "
            yield from ["\tat com.example.Pool.acquire(Pool.java:88)"] * 3
            yield ""


@pytest.mark.long
@pytest.mark.needs("nginx")
def test_a_log_file_published_through_nginx_survives_backup_and_restore(nodes, tmp_path):
    lines = list(server_log(20_000))
    log = tmp_path / "access.txt"
    log.write_text("\n".join(lines) + "\n", encoding="utf-8")
    node = nodes.start("original")
    with nginx_proxy([node.url]) as url, log.open("rb") as stream:
        sprawlctl("pub", "logs", "--lines", "-n", url, stdin=stream.read())
    create_backup(node, tmp_path / "backup")
    node.kill()
    shutil.rmtree(node.directory)
    restore_and_start(node, tmp_path / "backup")
    with nginx_proxy([node.url]) as url:
        read = sprawlctl("sub", "logs", "--from", "earliest", "--end", "-o", "raw", "-n", url)
    assert read.stdout.split("\n") == [*lines, ""]


@pytest.mark.long
def test_cloud_objects_are_restored_without_touching_the_source_prefix(nodes, tmp_path):
    objects, backup = tmp_path / "objects", tmp_path / "backup"
    node = nodes.start("original", **settings_of(objects))
    fill(node)
    move_to("cloud", node, "jobs")
    store(node, "recent", "on disk only")
    assert create_backup(node, backup)["cloud_objects"] > 0
    node.stop()
    (prefix,) = (objects / BUCKET / "sprawl").iterdir()
    before = files_in(prefix)

    restored = nodes.make("restored", **settings_of(objects))
    target = ("--path", restored.directory, "--s3-endpoint=")
    assert (
        "cloud tier"
        in sprawlctl("backup", "restore", backup, "--take-over", *target, status=2).stderr
    )
    restore_and_start(restored, backup, *bucket_options(objects))
    move_to("cloud", restored, "recent")
    assert files_in(prefix) == before
    shutil.rmtree(prefix)
    assert_filled(restored)
    assert payloads(restored, "recent") == ["on disk only"]
    sprawlctl("tier", "verify", *bucket_options(objects))


@pytest.mark.long
def test_a_missing_cloud_object_fails_the_backup_unless_skipped(nodes, tmp_path):
    node = nodes.start("original", **settings_of(tmp_path / "objects"))
    store(node, "t", "lost")
    move_to("cloud", node, "t")
    (segment,) = (tmp_path / "objects").rglob("*.parquet")
    segment.unlink()
    words = ("backup", "create", tmp_path / "backup", "-n", node.url)
    assert segment.name in sprawlctl(*words, status=1).stderr
    sprawlctl(*words, "--skip-damaged")
    assert segment.name in sprawlctl("backup", "verify", tmp_path / "backup").stderr


@pytest.mark.long
@pytest.mark.parametrize(("size", "has_cloud"), [(5, False), (3, True)])
@pytest.mark.timeout(600)
def test_a_cluster_is_backed_up_under_load_and_restored_to_three_nodes(
    nodes, tmp_path, size, has_cloud
):
    objects, backup = tmp_path / "objects", tmp_path / "backup"
    settings = settings_of(objects) if has_cloud else {}
    cluster = start_sharded(nodes, size, **settings)
    fill(cluster[0])
    if has_cloud:
        sprawlctl("tier", "move", "jobs", "--to", "cloud", "-n", cluster[0].url)
        until(lambda: ask(cluster[0], "/v1/tiers")["tiers"][2]["segments"])
    sent, stop = {topic: [] for topic in "abcdef"}, threading.Event()

    def publish_round():
        for topic, texts in sent.items():
            text = f"{topic}-{len(texts)}"
            store(cluster[0], topic, text, headers={"Idempotency-Key": text})
            texts.append(text)

    def keep_publishing():
        while not stop.is_set():
            publish_round()

    publish_round()
    with ThreadPoolExecutor() as pool:
        publisher = pool.submit(keep_publishing)
        acknowledged = {topic: len(texts) for topic, texts in sent.items()}
        try:
            assert bool(create_backup(cluster[2], backup)["cloud_objects"]) == has_cloud
        finally:
            stop.set()
        publisher.result()
    nodes.close()
    shutil.rmtree(objects, ignore_errors=True)

    first = restore_and_start(nodes.make("r0", **settings), backup, *bucket_options(objects))
    others = [nodes.make(name, first, **settings) for name in ("r1", "r2")]
    for node in others:
        node.start()
    until_settled([first, *others])
    until_all_vote([first, *others])
    first.kill()
    for topic, texts in sent.items():
        found = payloads(others[0], topic)
        assert found == texts[: max(len(found), acknowledged[topic])]
    assert_filled(others[0])
    if has_cloud:
        assert ask(others[0], "/v1/tiers")["tiers"][2]["state"] == "ok"


@pytest.mark.long
@pytest.mark.needs("minio")
def test_a_restore_drill_shares_an_s3_bucket_with_the_running_source(nodes, tmp_path_factory):
    backup = tmp_path_factory.mktemp("backup")
    with servers.minio(tmp_path_factory.mktemp("minio")) as place:
        settings = {
            "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
            "MINIO_ENDPOINT": place.url,
            "MINIO_ACCESS_KEY": place.access_key,
            "MINIO_SECRET_KEY": place.secret_key,
        }
        live, drill = nodes.start("live", **settings), nodes.make("drill", **settings)
        texts = [os.urandom(400_000).hex() for _ in range(8)]
        for text in texts:
            store(live, "t", text)
        move_to("cloud", live, "t")
        create_backup(live, backup)
        target = ("--path", drill.directory, "--bindPort", drill.bind_port)
        sprawlctl("backup", "restore", backup, "--take-over", *target, env=os.environ | settings)
        drill.start()
        for node in (drill, live):
            store(node, "t", node.name)
            move_to("cloud", node, "t")
        for node in (drill, live):
            assert payloads(node, "t") == [*texts, node.name]
