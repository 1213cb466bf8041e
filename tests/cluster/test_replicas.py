"""Three replicas lose no acknowledged message to crashes or corruption."""

import itertools
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.cluster.corruption import corrupt_message, until_recovered
from tests.cluster.publisher import Publisher
from tests.support.api.calls import ask, payloads, publish, retry_unavailable, store
from tests.support.api.cluster_status import coordinator, replicas, stored
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until
from tests.support.storage.payloads import payload_files


@pytest.fixture
def three(nodes: Nodes) -> list[NodeProcess]:
    """Start three nodes that each replicate every slot, and list the leader of ``t`` first."""
    first = nodes.start("one")
    store(first, "t", "before")
    made = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in made))
    until_all_vote(made)
    return made if nodes.single_leader else leader_first(made, "t")


def live_coordinator(node: NodeProcess, killed: str) -> str | None:
    """Return the coordinator once it differs from the killed node."""
    name = coordinator(node)
    return None if name == killed else name


@pytest.mark.no_failover
def test_a_publish_is_acked_once_a_majority_has_it(three: list[NodeProcess]) -> None:
    receipt = retry_unavailable(lambda: publish(three[2], "t", "0"))
    assert receipt.headers["Sprawl-Durability"] == "quorum-disk"
    assert receipt.json()["durability"] == {
        "asked": "quorum-disk",
        "reached": "quorum-disk",
        "replicas": 2,
        "fsynced": 2,
    }
    assert all(stored(node) for node in three)
    for node in three:
        topic = ask(node, "/v1/topics/t")
        assert topic["config"]["replicas"] == 3
        partition = topic["partitions"][0]
        assert partition["leader"] == three[0].name
        assert len(partition["replicas"]) == len(partition["isr"]) == 3


@pytest.mark.long
def test_quorum_acks_precede_fsync_and_survive_leader_loss(three: list[NodeProcess]) -> None:
    # Early requests get a stronger level until the cluster has enabled this one.
    first = publish(three[1], "t", "first", headers={"Sprawl-Durability": "quorum"})
    assert first.json()["durability"] == {
        "asked": "quorum",
        "reached": "quorum-disk",
        "replicas": 2,
        "fsynced": 2,
    }

    def make() -> httpx.Response | None:
        config = {"durability": "quorum"}
        response = httpx.put(f"{three[2].url}/v1/topics/eager", json=config, timeout=60)
        if response.status_code == 503:
            assert response.headers["Retry-After"] == "1"
            return None
        return response

    made = until(make)
    assert made.status_code == 201, made.text
    assert made.json()["config"]["durability"] == "quorum"
    for number in range(20):
        receipt = publish(three[number % 3], "eager", str(number))
        assert receipt.headers["Sprawl-Durability"] == "quorum"
        assert receipt.json()["durability"] == {
            "asked": "quorum",
            "reached": "quorum",
            "replicas": 2,
            "fsynced": 0,
        }
    strict = publish(three[0], "eager", "20", headers={"Sprawl-Durability": "quorum-disk"})
    assert strict.json()["durability"]["reached"] == "quorum-disk"
    store(three[0], "eager", "21")
    leader = leader_first(three, "eager")[0]
    leader.kill()

    def has(node: NodeProcess, topic: str, wanted: list[str]) -> bool:
        response = httpx.get(f"{node.url}/v1/topics/{topic}/messages", timeout=60)
        if response.status_code == 503:
            return False
        assert [message["payload"] for message in response.json()["messages"]] == wanted
        return True

    for node in three:
        if node is not leader:
            until(lambda: has(node, "eager", [str(number) for number in range(22)]))  # noqa: B023
            until(lambda: has(node, "t", ["before", "first"]))  # noqa: B023


@pytest.mark.long
def test_a_leader_crash_loses_nothing_acked_at_quorum(
    three: list[NodeProcess],
) -> None:
    """Kill the leader under continuous load, and repeat once it has caught up."""
    at_quorum = {"Sprawl-Durability": "quorum"}
    until(
        lambda: (
            publish(three[0], "load", "", headers=at_quorum).headers["Sprawl-Durability"]
            == "quorum"
        )
    )
    answered: dict[int, str] = {}

    def work(node: NodeProcess, name: str, is_over: threading.Event) -> None:
        with httpx.Client(headers=at_quorum, timeout=60) as client:
            for number in itertools.count():
                if is_over.is_set():
                    return
                payload = f"{name}-{number}"
                try:
                    url = f"{node.url}/v1/topics/load/messages"
                    response = client.post(url, content=payload)
                except httpx.TransportError:
                    # The node is temporarily down, so the outcome is unknown.
                    is_over.wait(0.05)
                    continue
                if response.status_code == 201:
                    assert response.headers["Sprawl-Durability"] == "quorum"
                    # The new leader never reuses an acknowledged offset.
                    assert answered.setdefault(response.json()["offset"], payload) == payload

    def missing(node: NodeProcess) -> dict[int, str]:
        """Return the acknowledged messages that are not at their acknowledged offsets."""
        url, found = f"{node.url}/v1/topics/load/messages", dict[int, str]()
        at = 0
        while True:
            page = httpx.get(url, params={"from": f"offset:{at}"}, timeout=60)
            if page.status_code == 503 or not page.json()["messages"]:
                return {at: answered[at] for at in answered if found.get(at) != answered[at]}
            found |= {message["offset"]: message["payload"] for message in page.json()["messages"]}
            at = max(found) + 1

    for life in range(2):
        leader = leader_first(three, "load")[0]
        is_over = threading.Event()
        with ThreadPoolExecutor(6) as threads:
            names = [f"{life}-{client}" for client in range(6)]
            clients = [
                threads.submit(work, three[client % 3], name, is_over)
                for client, name in enumerate(names)
            ]
            try:
                count = len(answered)
                until(lambda: len(answered) >= count + 100)  # noqa: B023
                leader.kill()
                count = len(answered)
                until(lambda: len(answered) >= count + 100)  # noqa: B023
            finally:
                is_over.set()
            for client in clients:
                client.result()
        others = [node for node in three if node is not leader]
        for node in others:
            until(lambda: not missing(node))  # noqa: B023
        leader.start()
        until(lambda: stored(leader) == stored(others[0]))  # noqa: B023


@pytest.mark.medium
def test_repeated_leader_crashes_lose_nothing(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    for _ in range(3):
        leader = leader_first(three, "t")[0]
        others = [node for node in three if node is not leader]
        for node in three * 5:
            publisher.publish(node)
        leader.kill()
        for node in others * 5:
            publisher.publish(node)
        for node in others:
            assert payloads(node, "t") == publisher.sent
        leader.start()
        publisher.publish(leader)
        assert payloads(leader, "t") == publisher.sent


@pytest.mark.long
def test_a_subscription_resumes_after_failover(three: list[NodeProcess]) -> None:
    first, second, _ = leader_first(three, "work")
    made = {"topics": ["work"], "from": "earliest"}
    url = f"{second.url}/v1/subscriptions/jobs"
    assert httpx.put(url, json=made, timeout=60).status_code == 201
    for number in range(4):
        store(second, "work", str(number))

    def pull(node: NodeProcess) -> list[dict[str, str]]:
        url = f"{node.url}/v1/subscriptions/jobs:pull"
        response = httpx.post(url, json={"max": 2, "wait_s": 5}, timeout=60)
        if response.status_code == 503:
            return []
        assert response.status_code == 200, response.text
        messages: list[dict[str, str]] = response.json()["messages"]
        return messages

    given = pull(first)
    acked = {"ack_ids": [message["ack_id"] for message in given]}
    url = f"{second.url}/v1/subscriptions/jobs:ack"
    assert httpx.post(url, json=acked, timeout=60).json()["results"] == ["ok", "ok"]
    first.kill()
    rest = until(lambda: pull(second))
    assert [message["payload"] for message in (*given, *rest)] == ["0", "1", "2", "3"]


@pytest.mark.long
def test_the_cluster_recovers_after_all_nodes_are_killed(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    for node in three * 5:
        publisher.publish(node)
    for node in three:
        node.kill()
    for node in three:
        # No node is ready until a majority is running.
        node.spawn()
    until(lambda: all(node.is_ready() for node in three))
    for node in three:
        publisher.publish(node)
        assert payloads(node, "t") == publisher.sent


@pytest.mark.long
def test_a_node_needed_for_quorum_cannot_be_removed(three: list[NodeProcess]) -> None:
    one, three_, two = sorted(three, key=lambda node: node.name)
    three_.kill()
    assert Publisher().publish(one)
    until(lambda: "three" not in ask(one, "/v1/slots")["slots"][0]["isr"])
    for name in ("one", "two"):
        rejected = httpx.post(f"{one.url}/v1/cluster/members/{name}:remove", timeout=60)
        assert (rejected.status_code, rejected.json()["code"]) == (409, "no_majority")
        assert "node three at 127.0.0.1:" in rejected.json()["detail"]
    for name in ("three", "one"):
        # The remaining nodes catch up shortly afterwards.
        path = f"{two.url}/v1/cluster/members/{name}:remove"
        until(lambda: httpx.post(path, timeout=60).is_success)  # noqa: B023 # it has run before the next
    assert Publisher().publish(two)


@pytest.mark.long
def test_the_last_of_three_bootstraps_a_new_cluster(three: list[NodeProcess]) -> None:
    """Follow the documented procedure for permanent loss of two nodes."""
    publisher = Publisher()
    leader, follower, last = three
    # Otherwise the other two could commit the messages before the last node has them.
    follower.kill()
    for node in [leader, last] * 8:
        publisher.publish(node)
    leader.kill()
    last.kill()
    (last.directory / "raft").rename(last.directory / "raft.lost")
    # This is all that an interrupted bootstrap leaves behind.
    (last.directory / "raft").mkdir(0o700)
    last.settings["SPRAWL_CLUSTER_SEEDS"] = ""
    last.start()
    assert payloads(last, "t") == publisher.sent
    for node in (leader, follower):
        shutil.rmtree(node.directory)
        node.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{last.bind_port}"
        node.start()
    until(lambda: all(replicas(node) == {3} for node in three))
    for node in three:
        publisher.publish(node)
        assert payloads(node, "t") == publisher.sent


@pytest.mark.long
def test_graceful_leader_shutdown_does_not_affect_availability(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    assert three[0].stop() == 0
    for node in three[1:] * 5:
        publisher.publish(node)
    three[0].start()
    publisher.publish(three[0])
    assert payloads(three[0], "t") == publisher.sent


@pytest.mark.long
def test_a_paused_leader_truncates_unreplicated_entries(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    publisher.publish(three[1])
    three[0].signal(signal.SIGSTOP)
    for node in three[1:] * 5:
        publisher.publish(node)
    three[0].signal(signal.SIGCONT)
    publisher.publish(three[0])
    for node in three:
        assert payloads(node, "t") == publisher.sent


@pytest.mark.long
def test_restarted_nodes_replace_an_unresponsive_leader(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    first, *others = three
    publisher.publish(first)
    # The leader neither refuses connections nor responds.
    first.signal(signal.SIGSTOP)
    for node in others:
        node.kill()
    for node in others:
        node.spawn()
    for node in others:
        publisher.publish(node)
        assert payloads(node, "t") == publisher.sent


@pytest.mark.long
def test_a_follower_serves_reads_that_allow_it(three: list[NodeProcess]) -> None:
    first, second, _ = three
    store(second, "t", "late")

    def shown() -> list[str]:
        found = ask(second, "/v1/topics/t/messages?read=follower")["messages"]
        return [message["payload"] for message in found]

    until(lambda: shown() == ["before", "late"])
    # The leader is not contacted.
    first.signal(signal.SIGSTOP)
    try:
        assert shown() == ["before", "late"]
    finally:
        first.signal(signal.SIGCONT)


@pytest.mark.long
def test_a_replica_catches_up_from_disk_after_eviction(nodes: Nodes) -> None:
    first = nodes.start("one")
    publisher = Publisher()
    store(first, "t", "before")

    def move_to_disk(node: NodeProcess) -> None:
        publisher.publish(node)
        url, body = f"{node.url}/store/tiers", {"topic": "t", "tier": "disk"}
        response = retry_unavailable(lambda: httpx.post(url, json=body, timeout=60))
        assert response.status_code == 200, response.text

    move_to_disk(first)
    second, third = nodes.start("two", first), nodes.start("three", first)
    until(lambda: all(replicas(node) == {3} for node in nodes.all))
    third.kill()
    move_to_disk(first)
    third.start()
    publisher.publish(third)
    until(lambda: stored(third) == stored(first))
    # With the second node down, the returning node is needed for quorum and eventually leads.
    second.kill()
    publisher.publish(third)
    first.kill()
    second.start()
    publisher.publish(second)
    assert payloads(second, "t") == payloads(third, "t") == publisher.sent


@pytest.mark.long
def test_a_log_older_than_its_retention_is_replicated(nodes: Nodes) -> None:
    first = nodes.start("one")
    publisher = Publisher()
    publisher.sent.clear()
    kept = {"retention": {"count": 3}}
    for topic in ("t", "gone"):
        put = httpx.put(f"{first.url}/v1/topics/{topic}", json=kept, timeout=60)
        assert put.status_code in {200, 201}
    for _ in range(10):
        publisher.publish(first)
        last = publish(first, "gone", "x" * 1_000).json()["offset"]
    aged = {"retention": {"age_s": 1}}
    emptied = httpx.put(f"{first.url}/v1/topics/gone", json=aged, timeout=60)
    assert emptied.status_code == 200, emptied.text

    def has_gone() -> bool:
        move = {"topic": "t", "tier": "disk"}
        moved = httpx.post(f"{first.url}/store/tiers", json=move, timeout=60)
        assert moved.status_code == 200, moved.text
        assert httpx.post(f"{first.url}/store/compact", timeout=60).status_code == 200
        return payloads(first, "gone") == []

    until(has_gone)
    # A crash creates an offset gap that only this log records.
    first.kill()
    first.start()
    second, third = nodes.start("two", first), nodes.start("three", first)
    until(lambda: all(node.is_ready() and replicas(node) == {3} for node in nodes.all))
    first.kill()
    for node in (second, third):
        publisher.publish(node)
        until(lambda: payloads(node, "t") == publisher.sent[-3:])  # noqa: B023
    assert retry_unavailable(lambda: publish(second, "gone", "y")).json()["offset"] > last
    first.start()
    second.kill()
    publisher.publish(third)
    until(lambda: payloads(first, "t") == publisher.sent[-3:])


@pytest.mark.long
def test_a_restart_keeps_what_retention_kept(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    kept = {"retention": {"count": 3}}
    assert httpx.put(f"{three[0].url}/v1/topics/t", json=kept, timeout=60).status_code == 200
    for node in three:
        # From here on all windows are empty, but retention keeps running.
        assert httpx.post(f"{node.url}/store/compact", timeout=60).status_code == 200
    for node in three * 3:
        publisher.publish(node)
    until(lambda: all(payloads(node, "t") == publisher.sent[-3:] for node in three))
    # A graceful shutdown persists this state.
    for node in three:
        node.stop()
    for node in three:
        node.spawn()
    until(lambda: all(node.is_ready() for node in three))
    # The current leader may not have reached the last one before it stopped.
    until(lambda: [payloads(node, "t") for node in three] == [publisher.sent[-3:]] * 3)
    offset = retry_unavailable(lambda: publish(three[0], "t", "next")).json()["offset"]
    assert offset == len(publisher.sent)


def takes_part(nodes: list[NodeProcess], publisher: Publisher, node: NodeProcess) -> None:
    """Assert that all acknowledged messages survive with only this node and one other."""

    def has_all() -> bool:
        try:
            response = httpx.get(f"{node.url}/store", timeout=60)
        except httpx.TransportError:
            return False
        # While restarting itself, the node rejects requests and then connections.
        is_there = response.status_code == 200 and node.is_ready()
        return is_there and response.json()["disk"]["stored_messages"] == stored(nodes[0])

    until(has_all)
    nodes[0].kill()
    publisher.publish(node)
    until(lambda: payloads(node, "t")[-3:] == publisher.sent[-3:])


@pytest.mark.long
def test_a_corrupt_replica_resyncs(three: list[NodeProcess]) -> None:
    publisher = Publisher()
    store(three[0], "other", "here it is damaged")
    for node in three:
        publisher.publish(node)
    until(lambda: stored(three[2]) == stored(three[0]))
    until(lambda: "Replication caught up" in three[2].log.read_text())
    three[2].kill()
    corrupt_message(three[2])
    three[2].start()
    assert "is corrupt: this node will repair its log" in three[2].log.read_text()
    until_recovered(three)
    takes_part(three, publisher, three[2])
    assert payloads(three[2], "t") == publisher.sent
    assert payloads(three[2], "other") == ["here it is damaged"]


@pytest.mark.long
def test_a_replica_that_detects_corruption_repairs_it_while_a_peer_is_down(
    three: list[NodeProcess],
) -> None:
    first, second, third = three
    publisher = Publisher()
    store(first, "other", "here it is damaged")
    publisher.publish(first)
    until(lambda: stored(third) == stored(first))
    assert third.stop() == 0
    # Seal windows immediately, because startup verifies unsealed data.
    third.settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "2"
    third.start()
    publisher.publish(third)
    until(lambda: ask(third, "/v1/tiers")["tiers"][1]["windows"] > 0)
    assert third.stop() == 0
    for data in payload_files(third.directory):
        data.write_bytes(data.read_bytes().replace(b"here it is damaged", b"here it is Damaged"))
    third.program = "scrub-at-start"
    second.kill()
    third.start()
    until(lambda: "Repaired topic id" in third.log.read_text())
    publisher.publish(first)
    assert ask(third, "/v1/tiers")["tiers"][1]["damaged_count"] == 0
    second.start()
    takes_part(three, publisher, third)
    assert payloads(third, "other") == ["here it is damaged"]


def outrun(three: list[NodeProcess], publisher: Publisher) -> NodeProcess:
    """Kill the third node, make the others drop the entries it needs, and return the leader."""
    first, second, third = three
    kept = {"retention": {"count": 3}}
    assert httpx.put(f"{first.url}/v1/topics/t", json=kept, timeout=60).status_code == 200
    third.kill()
    # The leader drops the entries that the third node needs.
    leader = {"one": first, "two": second}[until(lambda: live_coordinator(first, "three"))]
    for _ in range(2):
        for _ in range(5):
            publisher.publish(leader)
        move = {"topic": "t", "tier": "disk"}
        assert httpx.post(f"{leader.url}/store/tiers", json=move, timeout=60).status_code == 200
    until(lambda: payloads(leader, "t") == publisher.sent[-3:])
    assert httpx.post(f"{leader.url}/store/compact", timeout=60).status_code == 200
    return leader


@pytest.mark.long
@pytest.mark.single_leader
def test_a_replica_that_is_too_far_behind_installs_a_snapshot(
    three: list[NodeProcess],
) -> None:
    publisher, third = Publisher(), three[2]
    outrun(three, publisher)
    third.start()
    until(lambda: "Installed a snapshot" in third.log.read_text())
    takes_part(three, publisher, third)


@pytest.mark.long
@pytest.mark.single_leader
def test_a_replica_installs_a_snapshot_while_needed_for_quorum(three: list[NodeProcess]) -> None:
    publisher, third = Publisher(), three[2]
    leader = outrun(three, publisher)
    (other,) = {*three[:2]} - {leader}
    other.kill()
    third.spawn()
    # Publishes keep arriving, but none can commit until the snapshot is installed.
    sent = [f"beside {number}" for number in range(20)]
    with ThreadPoolExecutor(len(sent)) as pool:

        def publish_beside(payload: str) -> None:
            def is_taken() -> bool:
                headers = {"Idempotency-Key": payload}
                return publish(leader, "beside", payload, headers=headers).status_code < 300

            until(is_taken)

        all(pool.map(publish_beside, sent))
        publisher.publish(leader)
    leader.kill()
    other.start()
    assert payloads(other, "t")[-3:] == publisher.sent[-3:]
    assert sorted(payloads(third, "beside")) == sorted(sent)
