"""Tokens, rights and quotas on the SQS port."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest
from botocore.exceptions import ConnectionClosedError

from tests.sqs.support import Queue, bodies, connect, fails_with, with_sqs_port
from tests.support.polling import until
from tests.support.security.users import Admin


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    return Admin(tmp_path_factory.mktemp("auth"))


@pytest.fixture(scope="module")
def pair(shared_nodes, admin):
    first = shared_nodes.start("secured-0", **with_sqs_port(**admin.settings()))
    second = shared_nodes.start("secured-1", first, **with_sqs_port(**admin.settings()))
    for node in (first, second):
        members = partial(admin.call, node, "GET", "/v1/cluster")
        until(lambda get=members: [one["replicas"] for one in get()["members"]] == [4_096] * 2)
    yield first, second
    first.close()
    second.close()


@pytest.fixture(params=[0, 1])
def secured(pair, request):
    """Each node in turn, so that one of them forwards the requests of a queue."""
    return pair[request.param]


@pytest.fixture
def login(secured, admin):
    def create(name=None, **rights):
        token = admin.create(secured, name or uuid.uuid4().hex, **rights)
        return stack.enter_context(closing(connect(secured, token, attempts=1)))

    with ExitStack() as stack:
        yield create


def test_every_request_needs_a_valid_token(secured, admin):
    with closing(connect(secured, admin.token)) as client:
        queue = Queue(client)
    for token in (None, "wrong-token"):
        with closing(connect(secured, token)) as queue.client:
            for action in (lambda: queue.send("x"), queue.receive, queue.client.list_queues):
                with fails_with("InvalidClientTokenId", "AWS_SESSION_TOKEN"):
                    action()
    assert admin.token not in secured.log.read_text()


@pytest.mark.parametrize("header", ["X-Forwarded-For", "Via"])
def test_without_authentication_a_queue_cannot_be_deleted_through_a_proxy(node, header):
    def add_header(request, **_):
        request.headers[header] = "192.0.2.1"

    with closing(connect(node)) as direct, closing(connect(node)) as proxied:
        proxied.meta.events.register("before-send.sqs", add_header)
        queue = Queue(proxied)
        with fails_with("AccessDenied", "this host only"):
            proxied.delete_queue(QueueUrl=queue.url)
        direct.delete_queue(QueueUrl=queue.url)


def test_publish_and_read_rights_suffice_for_a_driver(login):
    name = f"driver-{uuid.uuid4().hex}"
    queue = Queue(login(publish=[name], read=[name]), name, VisibilityTimeout=60)
    queue.send("x")
    queue.delete(*queue.take())
    assert [url.rpartition("/")[2] for url in queue.client.list_queues()["QueueUrls"]] == [name]
    with fails_with("AccessDenied"):
        queue.client.delete_queue(QueueUrl=queue.url)
    assert queue.counts() == (0, 0, 0)


def test_only_a_manager_changes_the_topic_of_an_interrupted_deletion(login, secured, admin):
    name = f"remains-{uuid.uuid4().hex}.fifo"
    driver = login(publish=[name], read=[name])
    Queue(driver, name, fifo=True)
    assert admin.request(secured, "DELETE", f"/v1/subscriptions/{name}").is_success
    with fails_with("AccessDenied"):
        Queue(driver, name, fifo=True, MessageRetentionPeriod=60)
    assert Queue(driver, name, fifo=True).attributes()["MessageRetentionPeriod"] == "345600"


def test_producers_and_consumers_have_only_their_own_actions(login):
    queue = Queue(login(admin=True))
    producer, reader = login(publish=[queue.name]), login(read=[queue.name])
    consumer = login(read=[queue.name], subscriptions=[queue.name])
    for client in (producer, reader):
        assert client.create_queue(QueueName=queue.name)["QueueUrl"] == queue.url
        for action in (client.purge_queue, client.receive_message):
            with fails_with("AccessDenied"):
                action(QueueUrl=queue.url)
        with fails_with("AccessDenied"):
            client.set_queue_attributes(QueueUrl=queue.url, Attributes={"DelaySeconds": "9"})
    producer.send_message(QueueUrl=queue.url, MessageBody="x")
    with fails_with("AccessDenied"):
        consumer.send_message(QueueUrl=queue.url, MessageBody="y")
    queue.client = consumer
    assert bodies(queue.take()) == ["x"]


def test_only_a_consumer_of_a_dead_letter_queue_starts_a_move_task(login):
    dead = Queue(login(admin=True))
    names = [dead.name, Queue(dead.client, RedrivePolicy=dead.policy(1)).name]
    with fails_with("AccessDenied"):
        login(read=names, publish=names).start_message_move_task(SourceArn=dead.arn)
    consumer = login(read=names, publish=names, subscriptions=names)
    assert consumer.start_message_move_task(SourceArn=dead.arn)["TaskHandle"]


def test_a_stranger_cannot_tell_whether_a_queue_exists(login):
    queue, stranger = Queue(login(admin=True), fifo=True), login(publish=["other"], read=["other"])
    for url in (queue.url, queue.url.replace("q-", "missing-")):
        with fails_with("AccessDenied"):
            stranger.send_message(QueueUrl=url, MessageBody="lacks a group")
        with fails_with("AccessDenied"):
            stranger.receive_message(QueueUrl=url)
        with fails_with("AccessDenied"):
            stranger.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])
    with fails_with("AccessDenied"):
        Queue(stranger)


def test_a_revocation_ends_a_long_poll(login, secured, admin):
    queue, user = Queue(login(admin=True)), uuid.uuid4().hex
    queue.client = login(user, read=[queue.name], subscriptions=[queue.name])
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.receive, WaitTimeSeconds=20)
        until(lambda: admin.call(secured, "GET", f"/v1/subscriptions/{queue.name}")["consumers"])
        assert admin.request(secured, "DELETE", f"/v1/users/{user}").is_success
        with pytest.raises(ConnectionClosedError):
            waiting.result()
    # An SDK repeats the request.
    with fails_with("InvalidClientTokenId"):
        queue.receive()


@pytest.mark.parametrize("quota", ["requests_per_s", "publish_bytes_per_s"])
def test_quotas_throttle_sends(login, quota):
    queue = Queue(login(admin=True))
    queue.client = login(publish=[queue.name], quotas={quota: 1})
    queue.send("the first request is within the quota")
    with fails_with("RequestThrottled", "quota"):
        until(lambda: not queue.send("x"))
