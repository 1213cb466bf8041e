"""The manual's per-user feed: the fetch right and claims in patterns, through every node."""

import shlex
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition

from sprawl.client.sync import Client
from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.clients.drivers import JAVASCRIPT
from tests.kafka.groups.client import Client as KafkaClient
from tests.support.kafka.deployment import deploy, eventually
from tests.support.programs.browser import open_browser
from tests.support.programs.shell import ROOT, blocks_of
from tests.support.security.issuer import Issuer

pytestmark = pytest.mark.long
PAGE = (ROOT / "docs/reference/browser-feed.md").read_text()
# A JWT needs the manage right for a schedule.
ORG_RULE = "jwt org=* publish=orgs.{org}.> manage=orgs.{org}.ticks fetch=orgs.{org}.> read=news\n"


@pytest.fixture(scope="module")
def issuer():
    with Issuer().serving() as serving:
        yield serving


@pytest.fixture(scope="module", params=[1, 4])
def sprawl(request, tmp_path_factory, issuer):
    """Follow the page's setup. The issuer's server is also the origin of the web page."""
    folder = tmp_path_factory.mktemp("feed")
    (auth := folder / "auth.conf").write_text(blocks_of(PAGE, "text")[0] + "\n" + ORG_RULE)
    create, start = map(shlex.split, blocks_of(PAGE, "sh")[0].splitlines())
    command = [Path(sys.executable).with_name(create[0]), *create[1:-2]]
    backend_token = subprocess.check_output(command, cwd=folder, text=True).strip()
    admin_token = create_token(auth, Principal("admin", admin=True))
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    settings = dict(flag[1:].split("=") for flag in start[1:])
    settings |= {"authFile": auth, "jwtIssuer": issuer.url, "corsOrigins": issuer.url}
    with deploy(folder, request.param, clusterSecretFile=secret, **settings) as deployed:
        deployed.http.headers["Authorization"] = f"Bearer {admin_token}"
        deployed.backend_token = backend_token
        for node in deployed.nodes:
            call = caller(deployed, node, issuer.sign())
            eventually(lambda call=call: call("GET", "/v1/whoami").is_success)
        yield deployed


def caller(sprawl, node, token):
    headers = {"Authorization": f"Bearer {token}"}
    return lambda method, path, body=None: sprawl.call(
        method, path, node, headers=headers, json=body
    )


@JAVASCRIPT
@pytest.mark.needs("chromium", "chromedriver", "selenium")
def test_a_page_shows_only_its_users_messages(sprawl, issuer, compiled_client, tmp_path):
    backend = {}
    exec(blocks_of(PAGE, "python")[0], backend)
    source = blocks_of(PAGE, "js")[0] + "window.followFeed = followFeed;"
    esbuild = ["node_modules/.bin/esbuild", "--bundle"]
    bundle = subprocess.check_output(esbuild, input=source, cwd=compiled_client, text=True)
    follow = """
        window.shown = [];
        const show = (text) => shown.push(String(text));
        followFeed(arguments[0], async () => arguments[1], show).catch(show);
    """
    has_read = "return performance.getEntries().some(({ name }) => name.includes('/messages'))"
    with (
        open_browser(tmp_path) as browser,
        Client(sprawl.nodes[0].url, token=sprawl.backend_token) as client,
    ):
        browser.get(f"{issuer.url}/keys")
        browser.execute_script(bundle + follow, sprawl.nodes[-1].url, issuer.sign(sub="auth0|12"))
        eventually(lambda: browser.execute_script(has_read))
        for subject in ("auth0|1", "auth0|123", "auth0|12"):
            backend["notify"](client, subject, f"for {subject}")
        eventually(lambda: browser.execute_script("return shown"))
        assert browser.execute_script("return shown") == ["for auth0|12"]


@pytest.mark.parametrize("org", [None, "acme"], ids=["fetch-only", "reads-another-topic"])
def test_a_user_reads_its_topics_and_stores_nothing(sprawl, issuer, org):
    token, topic = issuer.sign(sub="a|b", org=org), "users.617c62.feed"
    path = f"/v1/topics/{topic}/messages?from=earliest"
    sprawl.publish(topic, ["x"])
    for node in sprawl.nodes:
        call = caller(sprawl, node, token)
        message_id = call("GET", path).json()["messages"][0]["id"]
        for request in [
            ("GET", "/v1/topics/users.*.feed/messages"),
            ("GET", "/v1/topics/users.617c.feed/messages"),
            ("POST", f"/v1/topics/{topic}/messages", {}),
            ("PUT", "/v1/subscriptions/s", {"topics": [topic]}),
            ("POST", "/subscribe", {"id": "s", "topics": [topic]}),
            ("PUT", f"/v1/topics/{topic}/replies/{'0' * 64}", {"json": 1}),
            ("POST", f"/v1/messages/{message_id}:cancel", {}),
            ("POST", "/v1/tickets", {"topics": [topic], "subscription": "s"}),
        ]:
            assert call(*request).status_code == 403, request

    def commit(node):
        with KafkaClient(sprawl, 8, node, group_id="g") as kafka:
            assert not kafka.login(token).error_code
            return kafka.commit(topic, 1)

    denied = ErrorCode.topic_authorization_failed if org else ErrorCode.group_authorization_failed
    assert set(map(commit, sprawl.nodes)) - {ErrorCode.not_coordinator} == {denied}
    sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    sasl |= {"sasl.username": "user", "sasl.password": token, "enable.auto.commit": False}
    consumer = sprawl.consumer("unused", **sasl)
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    eventually(lambda: (message := consumer.poll(0.1)) and message.value() == b"x")


def test_schedules_and_tickets_keep_the_claims_of_their_jwt(sprawl, issuer):
    call = caller(sprawl, sprawl.nodes[0], issuer.sign(org="acme"))
    schedule = {"topic": "orgs.acme.ticks", "payload": "x", "every_s": 1}
    assert call("PUT", "/v1/schedules/t", schedule | {"topic": "orgs.b.ticks"}).status_code == 403
    assert call("PUT", "/v1/schedules/t", schedule).is_success
    ticket = call("POST", "/v1/tickets", {"topics": ["orgs.acme.>"]}).json()["ticket"]
    for node in sprawl.nodes:
        url = f"{node.url}/v1/topics/orgs.acme.ticks/messages?from=earliest&ticket={ticket}"
        eventually(lambda url=url: httpx.get(url, timeout=60).json().get("messages"))
