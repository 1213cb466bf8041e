"""The pages of jobs on one cluster with a JWT, the cloud tier, encryption and a failover, in Chromium."""

from base64 import b64encode

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Cluster
from tests.console.api import Api
from tests.console.page import ENTER, wait_for
from tests.support.api.job_batches import Queue
from tests.support.api.job_history import HistoryQueue
from tests.support.security.encryption import key_pair
from tests.support.security.issuer import Issuer
from tests.support.security.users import Admin

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

ISSUER = Issuer()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    admin, keys, secret = Admin(directory), directory / "jwks", directory / "secret"
    keys.write_bytes(ISSUER.jwks())
    secret.write_text("s" * 32)
    secret.chmod(0o600)
    with admin.file.open("a") as file:
        file.write("jwt groups=operators read=> publish=> subscription=* monitor\n")
    with Cluster(
        directory,
        authFile=admin.file,
        clusterSecretFile=secret,
        jwtIssuer=ISSUER.url,
        jwtAudience="sprawl",
        jwtJwks=keys,
        cloudEnabled=True,
        s3Endpoint=f"file://{directory}/objects",
    ) as cluster:
        cluster.token = admin.token
        with Api(cluster.nodes[0], admin.token) as api:
            wait_for(lambda: is_balanced(api))
        yield cluster


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


@pytest.fixture
def api(cluster, node):
    with Api(node, cluster.token) as api:
        yield api


@pytest.fixture
def client(cluster, node):
    with Client(node.url, token=cluster.token) as client:
        yield client


@pytest.fixture
def page(page, node):
    page.open_as(node, ISSUER.sign(groups="operators"), "messages")
    return page


def is_balanced(api):
    return min(one["leads"] for one in api.ok("GET", "cluster")["members"]) > 1000


def hold_job_batch(api, client):
    """Return a queue whose job batch is held by one dead member."""
    queue = Queue(client, history=True)
    queue.submit(queue.jobs("bad"))
    (job,) = pull(api, queue.name)
    api.ok("POST", f"subscriptions/{queue.name}:term", ack_ids=[job["ack_id"]], reason="no ink")
    queue.expect_held(dead=1)
    return queue


def pull(api, name):
    return wait_for(lambda: api.ok("POST", f"subscriptions/{name}:pull", wait_s=10)["messages"])


def move_to_cloud(api, *topics):
    def is_uploaded(topic):
        tiers = [one["tiers"] for one in api.ok("GET", f"topics/{topic}")["partitions"]]
        return not any(one["memory"]["messages"] or one["disk"]["messages"] for one in tiers)

    for topic in topics:
        api.post("/store/tiers", json={"topic": topic, "tier": "cloud"}).raise_for_status()
    wait_for(lambda: all(map(is_uploaded, topics)))


def redrive_and_complete(page, queue):
    page.click("Redrive")
    page.submit()
    queue.settle(1)
    page.expect("Completed", ".page-header .badge")


def test_jobs_that_are_only_in_the_cloud_tier(page, node, api, client):
    done = HistoryQueue(api, "archive")
    done.publish("scan-1", key="acme")
    done.settle("ack", pull(api, "archive"), outputs=[{"json": {"pages": 3}}])
    done.records(1)
    done.publish("scan-2", key="acme")
    held = hold_job_batch(api, client)
    letters = api.ok("GET", f"subscriptions/{held.name}/dead-letters")["topic"]
    move_to_cloud(api, "archive", "archive.history", held.name, f"{held.name}.history", letters)

    page.fill(id="scan-1" + ENTER)
    page.expect('"pages": 3', ".job-section pre")
    page.expect("Cloud", "dd")
    page.click("acme", ".job .facts a")
    page.wait(lambda: page.texts("td .badge") == ["Waiting", "Acknowledged"])
    page.click("Cancel job")
    page.expect("does not deliver", "dialog")
    page.submit()
    page.wait(lambda: sorted(page.texts("td .badge")) == ["Acknowledged", "Cancelled"])

    page.open(node, f"subscriptions/{held.name}/dead-letters")
    page.expect_values(["bad"])
    page.open(node, f"batches/{held.name}")
    page.expect("no ink", "td")
    redrive_and_complete(page, held)
    assert page.texts("[role=alert]") == []


def test_an_encrypted_job_and_its_result_are_labelled(page, node, api):
    queue, keys = HistoryQueue(api, "sealed"), key_pair().encryption()

    def encrypt(data):
        return b64encode(keys.encrypt(data)).decode()

    api.publish("sealed", [{"base64": encrypt(b"classified"), "idempotency_key": "sealed-1"}])
    page.open(node, "subscriptions/sealed/messages")
    page.expect("encrypted", "td .tag")
    result = {"encrypted": encrypt(b'{"json":"classified"}')}
    queue.settle("ack", pull(api, "sealed"), outputs=[result])
    page.open(node, "messages/sealed-1")
    page.expect("The result is end-to-end encrypted, and may be an error", ".job-section")
    page.expect("end-to-end encrypted", ".payload")
    assert "classified" not in page.text()

    page.open(node, "topics/sealed/messages?text=classified")
    page.expect("Finished.", ".search-progress")
    page.expect("The text was not searched for in 1 encrypted value", ".notice")


def test_an_expired_jwt_returns_to_the_same_page_after_signing_in(page, node, api):
    HistoryQueue(api, "renewal").publish("renewal-1")
    page.open(node, "messages/renewal-1")
    page.expect("Waiting", ".page-header .badge")
    expired = ISSUER.sign(groups="operators", exp=1)
    page.script("sessionStorage.setItem('sprawl.token', arguments[0])", expired)
    page.fill(token=ISSUER.sign(groups="operators") + ENTER)
    page.expect("renewal-1", "h1")


def test_open_pages_outlast_the_failure_of_their_leader(page, cluster, node, api, client):
    def leader_of(queue):
        return api.ok("GET", f"topics/{queue.name}")["partitions"][0]["leader"]

    own_id = api.ok("GET", "node")["node_id"]
    while leader_of(held := hold_job_batch(api, client)) == own_id:
        held.batches.cancel(held.name)
    api.ok("PUT", "topics/spread", partitions=6)
    api.ok("PUT", "subscriptions/spread", topics=["spread"])
    api.publish("spread", [{"payload": "job", "key": str(number)} for number in range(600)])
    page.open(node)
    page.expect("Due\n60", ".stats div")
    page.script("""
        window.dueCounts = new Set();
        const due = document.querySelector(".stats dd");
        new MutationObserver(() => dueCounts.add(due.firstChild.data))
          .observe(due, { subtree: true, characterData: true });
    """)
    (url,) = (
        m["url"] for m in api.ok("GET", "cluster")["members"] if m["node_id"] == leader_of(held)
    )
    failed = cluster.nodes[cluster.urls.index(url)]
    failed.kill()
    try:
        page.expect("is down", ".notice")
        page.wait(lambda: any("≥" in one for one in page.script("return [...dueCounts]")))
        page.wait(lambda: "≥" not in page.texts(".stats dd")[0])
        unmarked = [one for one in page.script("return [...dueCounts]") if "≥" not in one]
        assert min(map(int, unmarked)) >= 600

        page.open(node, "topics/spread/messages?key=599")
        page.expect("1 found in 600 of 600 messages")
        page.open(node, f"batches/{held.name}")
        page.expect("no ink", "td")
        redrive_and_complete(page, held)
    finally:
        failed.start()
        wait_for(lambda: is_balanced(api))
