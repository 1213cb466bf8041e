"""A ticket for one job's output: its rights, and an ``EventSource`` of another origin in Chromium."""

import time
from contextlib import closing
from datetime import datetime

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.errors import NotAllowed, NotFound
from sprawl.security.auth_file import create_token, revoke_token
from sprawl.security.principal import Principal
from tests.accounting.deployment import Deployment
from tests.support.api.job_steps import Queue, output, step
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until
from tests.support.programs.browser import open_browser
from tests.support.programs.nginx import MINIMAL, nginx_proxy
from tests.support.programs.shell import ROOT, blocks_of
from tests.support.security.users import Admin, login_status

EVENT_SOURCE = {"Accept": "text/event-stream"}

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def deployment(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tickets")
    settings = {"SPRAWL_CORS_ORIGINS": "*", "SPRAWL_LOG_LEVEL": "debug"}
    with (
        closing(Nodes(folder)) as nodes,
        closing(
            Deployment(nodes, request.param, None, 0, admin=Admin(folder), settings=settings)
        ) as found,
    ):
        yield found


@pytest.fixture
def queue(deployment):
    return Queue(deployment)


def connect(queue, suffix, **rights):
    """Return the client of a new credential, which may publish to the queue by default."""
    principal = Principal(queue.name + suffix, **(rights or {"publish": (queue.topic,)}))
    token, nodes = create_token(queue.deployment.admin.file, principal), queue.deployment.nodes
    until(lambda: all(login_status(node, token) == 200 for node in nodes))
    return Client(nodes[0].url, token=token)


@pytest.fixture
def backend(queue):
    with connect(queue, "-app") as client:
        yield client


def on_each_node(queue, url):
    nodes = queue.deployment.nodes
    return [url.replace(nodes[0].url, node.url) for node in nodes]


def first_data(response):
    return next(line for line in response.iter_lines() if line.startswith("data:"))


def test_a_ticket_follows_its_job_and_nothing_else(queue, backend):
    receipt = backend.publish(queue.topic, "job", idempotency_key="order/17")
    queue.steps(job := queue.pull(), output("hello"))
    other = backend.publish(queue.topic, "other")
    url = backend.output_url("order/17")
    for one in on_each_node(queue, url):
        with httpx.stream("GET", f"{one}&subscription=ignored", timeout=60) as response:
            assert first_data(response) == 'data: {"json":"hello"}'

    base, ticket = url.partition("/v1/")[0], {"ticket": url.partition("ticket=")[2]}
    expected = {
        f"messages/{other.id}:output": 403,
        f"topics/{queue.topic}/messages": 403,
        f"subscriptions/{queue.name}:pull": 403,
        f"messages/{receipt.id}": 401,
        f"messages/{receipt.id}:status": 401,
        f"messages/{receipt.id}:timeline": 401,
    }
    found = {path: httpx.get(f"{base}/v1/{path}", params=ticket).status_code for path in expected}
    assert found == expected
    signal = httpx.post(
        f"{base}/v1/messages/{receipt.id}:signal", params=ticket, json={"name": "a"}
    )
    assert signal.status_code == 401
    queue.settle(job, "ack")
    assert httpx.get(url, timeout=60).text.endswith('data: {"state":"acknowledged"}\n\n')


def test_only_a_caller_that_may_see_the_result_gets_a_ticket(queue, backend):
    job_id = backend.publish(queue.topic, "job").id
    with connect(queue, "-other") as other, pytest.raises((NotAllowed, NotFound)):
        other.output_url(job_id)
    with connect(queue, "-monitor", monitor=True) as monitor, pytest.raises(NotAllowed):
        monitor.output_url(job_id)
    with pytest.raises(NotFound):
        backend.output_url("misspelled")
    for body in ({"job": {"id": job_id}, "topics": ["a"]}, {"topics": ["a"], "ttl_s": 3601}):
        problem = queue.deployment.request("POST", "/v1/tickets", json=body).json()
        assert problem["code"] == "invalid_member"


def test_a_ticket_for_a_future_job_has_only_the_rights_of_its_issuer(queue, backend):
    own, foreign = (backend.output_url(queue.name + one, wait_for_publish=True) for one in "ab")
    assert httpx.get(own).status_code == 404
    waiting = httpx.get(own, headers=EVENT_SOURCE)
    assert (waiting.status_code, waiting.text) == (200, "retry: 1000\n\n")

    backend.publish(queue.topic, "job", idempotency_key=f"{queue.name}a")
    queue.steps(queue.pull(), output("own"))
    with httpx.stream("GET", own, headers=EVENT_SOURCE, timeout=60) as response:
        assert first_data(response) == 'data: {"json":"own"}'
    with connect(queue, "-other") as other:
        other.publish(queue.topic, "job", idempotency_key=f"{queue.name}b")
    queue.steps(queue.pull(), output("foreign"))
    assert httpx.get(foreign).status_code in {403, 404}


def test_a_stream_outlives_its_ticket_but_not_its_credential(queue, backend):
    job_id = backend.publish(queue.topic, "job", idempotency_key=queue.name).id
    job, lasting = queue.pull(), backend.output_url(job_id, ttl_s=7 * 86_400)
    issued = backend.post("/v1/tickets", {"job": {"id": job_id}, "ttl_s": 5})
    url = queue.deployment.nodes[-1].url + issued["path"]
    with httpx.stream("GET", url, timeout=60) as response:
        lines = response.iter_lines()
        time.sleep(
            max(0, datetime.fromisoformat(issued["expires"]).timestamp() - time.time()) + 0.1
        )
        assert httpx.get(url).status_code == 401
        queue.steps(job, output("late"))
        assert 'data: {"json":"late"}' in lines
        revoke_token(queue.deployment.admin.file, f"{queue.name}-app")
        with pytest.raises(httpx.RemoteProtocolError):
            list(lines)
    until(lambda: httpx.get(f"{lasting}&wait_s=1", headers=EVENT_SOURCE).status_code == 401)


@pytest.mark.needs("nginx")
def test_output_passes_through_the_defaults_of_nginx_at_once(queue, backend):
    url, job = backend.output_url(backend.publish(queue.topic, "job")), queue.pull()
    node_url = queue.deployment.nodes[0].url
    with (
        nginx_proxy([node_url], MINIMAL) as proxy_url,
        httpx.stream("GET", url.replace(node_url, proxy_url), timeout=60) as response,
    ):
        queue.steps(job, output("hello"))
        assert first_data(response) == 'data: {"json":"hello"}'


@pytest.mark.long
@pytest.mark.needs("chromium", "chromedriver", "selenium")
def test_a_browser_follows_a_job_through_restarts(queue, backend, tmp_path):
    deployment, job_id = queue.deployment, f"outbox-{queue.name}"
    [recipe] = blocks_of((ROOT / "docs/reference/steps-api.md").read_text(), "js")
    url = backend.output_url(job_id)
    with open_browser(tmp_path / "profile") as browser:

        def expect(text):
            shown = "return document.body.textContent"
            until(
                lambda: browser.execute_script(shown) == text, lambda: browser.execute_script(shown)
            )

        # The health port is another origin.
        browser.get(f"{deployment.nodes[0].health_url}/health")
        browser.execute_script(
            f"const url = arguments[0], view = document.body; view.textContent = '';"
            f"{recipe}; window.source = source;",
            url,
        )
        backend.publish(queue.topic, "job", idempotency_key=job_id)
        queue.steps(job := queue.pull(), output("a"), step("first", 1), output("draft", step="b"))
        expect("adraft")
        for is_graceful, text in ((True, "b"), (False, "c")):
            queue.settle(job, "nack", delay_s=0)
            for node in deployment.nodes:
                deployment.stop(node, is_graceful=is_graceful)
            deployment.start_stopped()
            queue.steps(job := queue.pull(), output(text, step=text), step(text, 1))
            expect("ab" if is_graceful else "abc")
        queue.settle(job, "ack")
        until(lambda: browser.execute_script("return source.readyState === EventSource.CLOSED"))
        expect("abc")

    ticket = url.partition("ticket=")[2]
    assert httpx.get(url.replace(job_id, "other", 1)).status_code == 403
    assert httpx.get(f"{url}x").status_code == 401
    logs = "".join(node.log.read_text() for node in deployment.nodes)
    assert "/v1/messages/other:output" in logs
    assert not any(part in logs for part in ticket.split("."))
