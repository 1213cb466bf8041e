"""The console says what it has not checked, what an action did, and offers what it advises, in Chromium."""

import time
from base64 import b64encode
from contextlib import ExitStack

import pytest
from confluent_kafka import Producer

from sprawl.client.sync import Client, JobBatch
from sprawl.testing import Node
from sprawl.testing.ports import reserve_port
from tests.console.page import ENTER
from tests.support.api.job_batches import Queue
from tests.support.api.job_history import HistoryQueue
from tests.support.kafka.transactions import Transactor, ports_of

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

BINARY_KEY = "base64:/wA="


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with (
        ExitStack() as ports,
        Node(tmp_path_factory.mktemp("node"), kafkaPort=reserve_port(ports)) as node,
    ):
        yield node


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def produce(node):
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{node.settings['kafkaPort']}"})

    def produce(topic, values, **fields):
        for value in values:
            producer.produce(topic, value, **fields)
        assert producer.flush(60) == 0

    return produce


def submit_and_expect(page, text):
    page.click(None, "button.primary:enabled")
    page.expect(text, "dialog [role=alert]")


def test_a_search_waits_at_an_open_transaction_which_can_be_aborted(page, node, api):
    api.publish("ledger", ["hay"] * 10)
    producer = Transactor(ports_of([node]), name="billing/1", timeout_s=600).started()
    assert not producer.send("ledger", "aborted needle")
    api.publish("ledger", ["hay"] * 99 + ["needle"])
    page.open(node, "topics/ledger")
    page.expect_values(["hay"] * 10)
    page.fill(text="needle" + ENTER)
    page.expect("Paused before messages that cannot be read yet.", ".search-progress")
    page.expect("0 found in 10 of 111 messages")
    page.expect("blocks partition 0 from offset 10", ".notice")
    page.expect("Transaction billing/1 has been open", ".notice")
    page.click("Abort")
    page.expect("its messages in 1 partition are discarded", "dialog")
    page.submit()
    page.wait(lambda: not page.texts(".transactions"))
    page.click("Continue")
    page.expect("Finished.", ".search-progress")
    page.expect_values(["needle"])

    # The partition now ends with a marker, which is no message.
    page.fill(text="", key="none" + ENTER)
    page.expect("0 found in 112 of 112 offsets")
    page.expect("Finished.", ".search-progress")
    page.expect("Messages\n110", ".stats div")


def test_a_search_finishes_in_a_partition_that_ends_with_expired_messages(page, node, api):
    api.publish("brief", ["kept"])
    api.publish("brief", [{"payload": "gone", "ttl_s": 1}])
    page.wait(lambda: len(api.ok("GET", "topics/brief/messages?from=earliest")["messages"]) == 1)
    page.open(node, "topics/brief/messages?text=e")
    page.expect("Finished.", ".search-progress")
    page.expect_values(["kept"])


def test_new_messages_with_old_timestamps_are_shown_first(page, node, api, produce):
    api.publish("late", ["now"] * 120)
    page.open(node, "topics/late/tail")
    page.expect_values(["now"] * 50)
    api.publish("late", ["now"] * 60)
    page.expect_values(["now"] * 100)
    produce("late", ["old 1", "old 2"], timestamp=int(1000 * (time.time() - 3600)))
    page.expect_values(["old 2", "old 1"] + ["now"] * 98)
    page.click("Messages", ".tabs a")
    page.expect_values(["old 2", "old 1"] + ["now"] * 48)


def test_a_held_job_batch_is_reported_and_redriven(page, node, api, client):
    outer, inner = Queue(client), Queue(client, history=True)
    api.ok("PUT", "subscriptions/bystander", topics=[inner.name])
    outer.submit([JobBatch([JobBatch(inner.jobs("bad"), subscription=inner.name)])])
    (unrelated,) = api.publish(inner.name, ["unrelated"])
    pulled = []
    path = f"subscriptions/{inner.name}"
    page.wait(
        lambda: pulled.extend(api.ok("POST", f"{path}:pull", max=2)["messages"]) or pulled[1:]
    )
    api.ok("POST", f"{path}:term", ack_ids=[one["ack_id"] for one in pulled], reason="no ink")
    (member_id,) = {one["id"] for one in pulled} - {unrelated["id"]}
    outer.expect_held()

    page.open(node)
    page.expect(f"Job batch {outer.name} is held, with 1 dead", ".notice")
    page.expect("Needs attention", ".page-header .badge")
    # The node's counter also has the messages that searches read.
    assert "Read" in page.wait(lambda: page.texts(".stats dt"))
    page.click(outer.name, ".notice a")
    page.expect("no ink", "td")
    page.click(member_id)
    page.wait(lambda: page.texts(".deliveries td.name") == [inner.name])
    page.browser.back()
    page.click("Redrive")
    page.submit()
    page.expect("after a redrive", "td")
    page.click("Redrive")
    submit_and_expect(page, "These members have no dead letters")
    page.click("Cancel")
    assert set(inner.settle(1)) == {"bad"}
    page.expect("Completed", ".page-header .badge")
    assert len(api.ok("GET", f"{path}/dead-letters")["messages"]) == 1


def test_the_dead_members_of_a_job_batch_are_purged(page, node, client):
    queue = Queue(client)
    queue.submit(queue.jobs("bad"))
    queue.settle(1, bad="term")
    page.open(node, f"batches/{queue.name}")
    page.click("Purge")
    page.expect("1 dead letter", "dialog .notice")
    page.submit()
    queue.expect_completed(purged=1)


def test_cancelling_a_job_batch_too_late_says_so(page, node, client):
    queue = Queue(client)
    queue.submit(queue.jobs("only"))
    page.open(node, f"batches/{queue.name}")
    page.click("Cancel job batch")
    page.expect("cancels up to 1 pending job", "dialog")
    queue.settle(1)
    page.expect("Completed", ".page-header .badge")
    submit_and_expect(page, "Too late: the job batch has completed, and its final job is published")


def test_the_page_of_a_finished_job_moves_to_the_next_job_with_its_id(page, node, api):
    job = {"payload": "x", "idempotency_key": "daily", "on_duplicate": "replace"}
    queue = HistoryQueue(api, "reports", lease_s=600)
    api.publish("reports", [job])
    ack_id = queue.pull()[0]["ack_id"]
    numbers = '{"2":1.0,"1":0.10000000000000000001}'
    body = f'{{"ack_ids":["{ack_id}"],"outputs":[{{"json":{numbers}}}]}}'
    api.post("/v1/subscriptions/reports:ack", content=body).raise_for_status()
    page.open(node, "messages/daily")
    page.expect('"2": 1.0,\n  "1": 0.10000000000000000001', ".job-section pre")

    # The status of a job with a result is polled every 30 seconds. Let that timer never fire.
    page.script("""
        const original = setTimeout;
        window.setTimeout = (callback, ms) => (ms < 30_000 ? original(callback, ms) : 0);
    """)
    page.browser.get(f"{node.url}/console/#/messages/daily?subscription=reports")
    page.expect("Result", "h2")
    page.wait(lambda: page.texts(".deliveries .badge") == ["Acknowledged"])
    (second,) = api.publish("reports", [job])
    queue.settle("term", queue.pull(), reason="no data")
    page.expect("Dead-lettered", ".page-header .badge")
    page.expect(second["id"], ".job .facts")
    assert "Result" not in page.texts("h2")


def test_a_purge_from_the_second_page_of_dead_letters_returns_to_the_first(page, node, api):
    api.ok("PUT", "subscriptions/rejects", topics=["rejects"])
    api.publish("rejects", ["x"] * 60)
    api.dead_letter("rejects", 60)
    page.open(node, "subscriptions/rejects/dead-letters")
    page.expect("Dead letters\n60", ".stats div")
    page.click("Next page")
    page.expect_values(["x"] * 10)
    page.click("Purge")
    page.submit(confirm="rejects")
    page.wait(lambda: page.texts(".empty strong") == ["No dead letters"])
    assert page.texts("[role=alert], .pager") == []


def test_a_deleted_topic_is_restored_from_its_subscription(page, node, api):
    api.ok("PUT", "subscriptions/mailer", topics=["letters"])
    api.publish("letters", ["kept"])
    api.delete("/v1/topics/letters").raise_for_status()
    page.open(node, "subscriptions/mailer")
    page.expect("Topic letters was deleted", ".notice")
    page.click("Open the topic")
    page.expect("A publish gives its name to a new, empty topic")
    page.click("Restore")
    page.submit()
    page.expect_values(["kept"])


def test_a_binary_key_is_paused_listed_and_resumed(page, node, api, produce):
    api.ok("PUT", "topics/tenants")
    api.ok("PUT", "subscriptions/tenants", topics=["tenants"])
    page.open(node, "subscriptions/tenants/keys")
    page.click("Add override")
    page.choose("paused", "Paused")
    page.submit(key=BINARY_KEY)
    page.expect(BINARY_KEY, "td")
    produce("tenants", ["binary"], key=b"\xff\x00")
    produce("tenants", ["literal"], key=BINARY_KEY)
    (pulled,) = api.ok("POST", "subscriptions/tenants:pull", max=2, wait_s=20)["messages"]
    assert pulled["payload"] == "literal"

    page.click("Messages", ".tabs a")
    literal = f"base64:{b64encode(BINARY_KEY.encode()).decode()}"
    page.wait(lambda: page.texts("td.key") == [BINARY_KEY, literal])
    for typed, reason in ((literal, "A consumer has it"), (BINARY_KEY, "Its key is paused")):
        page.fill(key=typed + ENTER)
        page.wait(lambda typed=typed: page.texts("td.key") == [typed])
        page.expect(reason, "td")

    page.click("Keys")
    page.click("Add override")
    page.submit(key=BINARY_KEY)
    page.expect("No key is paused")


def test_a_delayed_job_that_is_due_names_its_paused_key(page, node, api):
    api.ok("PUT", "subscriptions/deferred", topics=["deferred"])
    api.ok("PATCH", "subscriptions/deferred/keys", key="acme", paused=True)
    (receipt,) = api.publish("deferred", [{"payload": "x", "key": "acme", "delay_s": 0.1}])
    page.open(node, f"messages/{receipt['id']}")
    page.expect("Its key is paused", ".job .facts")


def test_every_form_reads_keys_and_headers_alike(page, node, api, produce):
    api.ok("PUT", "topics/notation")
    produce("notation", ["binary"], headers=[("ns:name", b"\xff\x00")])
    page.open(node, "topics/notation/publish")
    for fields, error in (
        ({"headers": "", "key": BINARY_KEY}, "is binary, but this field accepts only UTF-8"),
        ({"headers": "", "key": "base64:?"}, "is not valid base64"),
        ({"headers": f"raw: {BINARY_KEY}", "key": ""}, "is binary"),
        ({"headers": "ns:name:v1", "key": ""}, "is ambiguous"),
    ):
        page.fill(value="1", **fields)
        page.click("Publish message")
        page.expect(error, "[role=alert]")
    key, headers = f"{'tenant-' * 30}7 ", "ns:name: v1\nplain=base64:YWJj"
    page.fill(key=f"base64:{b64encode(key.encode()).decode()}", headers=headers)
    page.click("Publish message")
    page.expect("Published to partition 0")
    expected = {"ns:name": "v1", "plain": "abc"}
    (message,) = api.ok("GET", "topics/notation/messages?from=offset:1")["messages"]
    assert (message["key"], message["headers"]) == (key, expected)

    page.click("Messages", ".tabs a")
    for header, value in ((f"ns:name: {BINARY_KEY}", "binary"), ("ns:name: base64:djE=", "1")):
        page.fill(header=header + ENTER)
        page.expect_values([value])
    assert page.texts("td.key")[0].endswith("tenant-7")
    assert page.find("td.key .spaces").size["width"] > 0
    assert page.overflowing() == []

    page.open(node, "schedules")
    page.click("Create schedule")
    page.click("More settings", "summary")
    page.fill(name="notation", topic="notation", every_s="1d", key=BINARY_KEY, headers=headers)
    submit_and_expect(page, "is binary")
    page.submit(key="base64:YWJj")
    schedule = api.ok("GET", "schedules/notation")
    assert (schedule["key"], schedule["headers"]) == ("abc", expected)


def test_restricted_tokens_see_failing_schedules_and_their_quotas(page, secure_node, admin):
    author = secure_node.create_user("author", publish=["nightly"])
    body = {"topic": "nightly", "every_s": 1, "payload": "classified"}
    headers = {"Authorization": f"Bearer {author}"}
    admin.put("/v1/schedules/nightly", json=body, headers=headers).raise_for_status()
    admin.ok("PATCH", "users/author", publish=["other"])
    page.wait(lambda: admin.ok("GET", "schedules/nightly")["error"])

    page.open_as(secure_node, secure_node.create_user("viewer", monitor=True, describe=[">"]))
    page.expect("Schedule nightly cannot publish", ".notice")
    page.click("nightly", ".notice a")
    page.expect("Needs the right to read the topic", "dd")
    assert "classified" not in page.text()
    assert {status for _, status in page.requests()} == {200}

    page.open_as(secure_node, secure_node.create_user("partial", monitor=True, describe=["other"]))
    page.expect("None that you may see", "dd")
    page.expect("All nodes up", ".page-header .badge")
    page.click("Schedules", "aside a")
    page.expect("No schedules that you may see")

    # This comes last, because a full quota degrades the health of the shared node.
    token = secure_node.create_user("team", manage=["team.>"], quotas={"partitions": 2})
    page.open_as(secure_node, token, "topics")
    page.click("Create topic")
    page.submit(name="team.a", partitions="2")
    page.open_as(secure_node, token)
    page.expect("You have used up your quota of partitions", ".notice")
    page.expect("2 of 2", "dd")


def test_an_expiry_needs_a_unit_or_a_date(page, secure_node):
    page.open_as(secure_node, secure_node.token, "users")
    page.click("Create user")
    page.fill(name="temporary", expires="2030" + ENTER)
    page.expect_field_error("expires", "is ambiguous")
