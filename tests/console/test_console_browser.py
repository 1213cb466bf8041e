"""The console's views in Chromium, against one node."""

import httpx
import pytest

from sprawl.security.rules import hash_token
from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import ENTER, ESCAPE

pytestmark = pytest.mark.needs("chromium", "chromedriver", "selenium")

MARKUP = "<img src=x><b>é</b>"


def test_a_published_message_is_shown_exactly_and_as_text(page, node, api):
    api.ok("PUT", "topics/exact")
    page.browser.get(node.url)
    for label in ("Topics", "exact", "Publish"):
        page.click(label)
    value = f'{{"id":9007199254740993,"price":1.10,"note":"{MARKUP}"}}'
    page.fill(value=value, key=MARKUP, headers=f"note: {MARKUP}")
    page.click("Publish message")
    page.expect("Published to partition 0 at offset 0")
    (stored,) = api.ok("GET", "topics/exact/messages")["messages"]
    assert (stored["payload"], stored["key"], stored["headers"]) == (
        value,
        MARKUP,
        {"note": MARKUP},
    )
    page.click("Messages")
    page.click(value)
    page.expect(f'{{\n  "id": 9007199254740993,\n  "price": 1.10,\n  "note": "{MARKUP}"\n}}', "pre")
    assert page.texts("main img, main b") == []


def test_a_published_job_replaces_the_waiting_one(page, node, api):
    api.ok("PUT", "topics/debounced")
    api.ok("PUT", "subscriptions/debounced", topics=["debounced"])
    page.open(node, "topics/debounced/publish")
    page.click("Replace the waiting job")
    for offset in range(2):
        page.fill(value=str(offset), id="doc", delay="1h", max_delay="2h" + ENTER)
        page.expect(f"Published to partition 0 at offset {offset}")
    (job,) = api.ok("GET", "subscriptions/debounced/messages")["messages"]
    page.open(node, f"messages/{job['id'].removesuffix('1')}0")
    page.expect("later publish with its id")


def test_editing_a_topic_changes_only_the_edited_settings(page, node, api):
    hidden = {"kafka": {"min_insync_replicas": 2}, "retention": {"count": 7}}
    api.ok("PUT", "topics/edited", **hidden)
    page.open(node, "topics/edited/settings")
    page.click("Edit")
    # Another client changes a setting while the form is open.
    expected = api.ok("PUT", "topics/edited", ttl_s=90)["config"]
    page.submit(retention_age_s="1 week 12h", retention_bytes="1.5 GiB")
    expected["retention"] |= {"age_s": 648_000, "bytes": 3 << 29}
    assert api.ok("GET", "topics/edited")["config"] == expected
    page.expect("7d 12h", "dd")


@pytest.mark.long
def test_offsets_above_2_to_the_53_are_exact(page, node, api):
    offset = str(2**53 + 1)
    api.publish("huge", ["only"])
    api.ok("PUT", "subscriptions/huge", topics=["huge"], **{"from": "latest"})
    page.open(node, "subscriptions/huge")
    # No log is this long, so record the requests and raise the offset in the responses.
    page.script(
        """
        const [original, offset] = [fetch, arguments[0]];
        window.bodies = [];
        window.fetch = async (url, init) => {
          if (!url.includes("dry_run")) bodies.push(init.body);
          const response = await original(url, init);
          const text = await response.text();
          return new Response(text.replace('"offset":0', `"offset":${offset}`), response);
        };
        """,
        offset,
    )
    page.click("Seek")
    page.click("Offset")
    page.fill(offset=offset, confirm="huge")
    page.click(None, "button.primary:enabled")
    page.wait(lambda: f'"offset":{offset}' in page.script("return bodies.join()"))
    page.open(node, "topics/huge")
    page.expect(offset, "td.number")


@pytest.mark.long
def test_browse_by_position_and_key(page, node, api):
    values = [f"m{n}" for n in range(120)]
    api.publish("browse", [{"payload": v, "key": f"a&b +{n % 60}"} for n, v in enumerate(values)])
    (last,) = api.publish("browse", [{"base64": "/wBoaQ=="}])
    binary = "binary ff 00 68 69"
    page.open(node, "topics/browse")
    page.expect_values([binary, *values[:70:-1]])
    page.click(binary)
    page.expect("..hi", "pre")
    page.click("Offset")
    page.fill(offset="10" + ENTER)
    page.expect_values(values[10:60])
    page.click("Next page")
    page.browser.refresh()
    page.expect_values(values[60:110])
    page.click("Newest")
    page.fill(key="a&b +7" + ENTER)
    page.expect_values(["m7", "m67"])
    page.open(node, f"topics/browse/messages?from=time:{last['timestamp']}")
    page.expect_values([binary])
    page.script("document.querySelector('[name=time]').value = '2020-01-01T00:00'")
    page.click("Search")
    page.expect_values(values[:50])
    page.open(node, "topics/browse/messages?from=yesterday")
    page.expect("invalid_parameter")


@pytest.mark.long
def test_a_wide_topic_with_large_values_can_be_browsed_and_tailed(page, node, api):
    api.ok("PUT", "topics/wide", partitions=1024)
    api.publish("wide", [{"payload": "old", "key": str(n)} for n in range(3000)])
    page.open(node, "topics/wide/tail")
    page.expect("Live", ".badge")
    api.publish("wide", ["x" * 900_000])
    page.click("x" * 240)
    page.expect("First 64 KiB of 879 KiB")
    page.expect("Paused", ".badge")
    page.click("Messages")
    page.expect_values(["x" * 240] + ["old"] * 49)


@pytest.mark.long
def test_destructive_topic_actions_need_the_name(page, node, api):
    page.open(node, "topics")
    page.click("Create topic")
    page.submit(name=" scratch ", partitions="2")
    page.expect("This topic is empty")
    api.publish("scratch", ["kept"])
    page.expect_values(["kept"])
    page.click("Purge")
    page.fill(confirm="wrong" + ENTER)
    assert not page.find("button.primary").is_enabled()
    assert api.ok("GET", "topics/scratch")["messages"] == 1
    page.submit(confirm="scratch")
    page.expect("This topic is empty")
    page.click("Delete")
    page.submit(confirm="scratch")
    page.expect("Topics", "h1")
    page.open(node, "topics/scratch")
    page.expect("topic_not_found")


@pytest.mark.long
def test_operate_a_subscription(page, node, api):
    path = "subscriptions/workers"

    def pull():
        return api.ok("POST", f"{path}:pull", wait_s=20)["messages"]

    api.publish("jobs", ["a", "b", "c"])
    page.open(node, "subscriptions")
    page.click("Create subscription")
    page.submit(name="workers", topics="jobs")
    page.click("Pause")
    page.expect("Paused", ".badge")
    assert api.ok("GET", path)["paused"]
    page.click("Resume")
    page.click("Explain")
    page.expect("Waiting", ".badge")
    api.ok("POST", f"{path}:term", ack_ids=[m["ack_id"] for m in pull()], reason=MARKUP)
    page.expect("Dead-lettered", ".badge")
    page.wait(lambda: len(api.ok("GET", f"{path}/dead-letters")["messages"]) == 3)
    page.open(node, f"{path}/dead-letters")
    page.expect(MARKUP, "td")
    page.click("b")
    page.click("Redrive message")
    page.submit()
    page.expect_values(["a", "c"])
    assert [m["payload"] for m in pull()] == ["b"]
    page.click("Redrive")
    page.submit(limit="1")
    page.expect_values(["c"])
    page.click("Purge")
    page.submit(confirm="workers")
    page.expect("No dead letters")
    page.click("Seek")
    page.click("Offset")
    page.submit(offset="2", confirm="workers")
    page.wait(lambda: "c" in [m["payload"] for m in pull()])
    page.click("Delete")
    page.submit(confirm="workers")
    assert api.get(f"/v1/{path}").status_code == 404


@pytest.mark.long
def test_overview_theme_and_keyboard(page, node, api):
    api.publish("by-keyboard", ["found"])
    page.open(node, "topics")
    # The detector needs a long history, so substitute its response.
    page.script("""
        const original = fetch;
        const timestamp = new Date(Date.now() - 2000).toISOString();
        const anomalies = [{resource: "cpu", name: "", timestamp, value: 99, reason: "a spike"}];
        window.fetch = async (url, init) => url.endsWith("ai/anomalies")
          ? Response.json({enabled: true, anomalies}) : original(url, init);
    """)
    page.click("Overview")
    page.click("Forecast, anomalies and leader moves", "summary")
    page.click("Host CPU")
    page.find("[aria-label=Forecast] canvas")
    page.expect("a spike", "td")
    page.click("Dark theme")
    page.browser.refresh()
    page.click("Light theme")
    page.press("?")
    page.expect("Keyboard shortcuts", "dialog")
    page.press(ESCAPE)
    page.wait(lambda: not page.texts("dialog"))
    page.press("gt")
    page.expect("Topics", "h1")
    page.press("/KEYB")
    page.wait(
        lambda: "q=KEYB" in page.browser.current_url and page.texts("td.name") == ["by-keyboard"]
    )
    page.press(ESCAPE + "j" + ENTER)
    page.expect_values(["found"])
    page.open(node, "%zz")
    page.expect("Page not found")


@pytest.mark.long
def test_a_restricted_token_sees_only_what_it_may_use(page, tmp_path):
    rules = tmp_path / "auth.conf"
    admin = f"token ops admin sha256={hash_token('sprawl_ops')}\n"
    shop = f"token shop read=shop.> publish=shop.new manage=shop.n* sha256={hash_token('sprawl_shop')}\n"
    rules.write_text(admin + shop)
    with Node(tmp_path, authFile=rules) as node, Api(node, "sprawl_ops") as api:
        for topic in ("shop.orders", "secret.orders"):
            api.publish(topic, ["hello"])
        page.open(node, "topics?q=orders")
        page.fill(token="wrong" + ENTER)
        page.find("[role=alert]")
        page.fill(token=" Bearer sprawl_shop " + ENTER)
        page.wait(lambda: page.texts("td.name") == ["shop.orders"])
        page.click("shop.orders")
        page.expect_values(["hello"])
        assert not {"Publish", "Delete", "Purge"} & set(page.texts("a, button"))
        page.click("Live tail")
        page.expect("Live", ".badge")
        api.publish("shop.orders", ["again"])
        page.expect_values(["again", "hello"])
        page.open(node, "topics/shop.new")
        page.fill(value="1")
        page.click("Publish message")
        page.expect_values(["1"])
        page.wait(lambda: {"Edit", "Delete", "Purge"} <= set(page.texts("button")))
        page.open(node, "topics/secret.orders")
        page.expect("not allowed")
        page.click("Overview")
        page.expect("Your access")
        assert page.texts("[role=alert]") == []
        rules.write_text(admin)
        page.fill(token="sprawl_ops" + ENTER)
        page.click("Forecast, anomalies and leader moves", "summary")
        page.expect("The predictor is off")
        page.click("Sign out")
        page.expect("Sign in to Sprawl")
        assert page.script("return sessionStorage.length") == 0


@pytest.mark.long
def test_the_publish_form_reports_errors_and_keeps_the_input(page, node, api):
    api.ok("PUT", "topics/form", partitions=3)
    page.open(node, "topics/form/publish")
    page.fill(value="{broken", key="k" + ENTER)
    page.expect("not valid JSON")
    page.click("Base64")
    page.click("Publish message")
    page.expect("base64", "[role=alert]")
    page.fill(value=" /wA=\n", ttl="10 min", delay="500ms", partition="2" + ENTER)
    page.expect("Published to partition 2 at offset 0")
    page.click("View message")
    page.expect("ff 00", "pre")
    page.expect("(ttl)")
    (stored,) = api.ok("GET", "topics/form/messages")["messages"]
    assert (stored["base64"], stored["key"]) == ("/wA=", "k")
    batch = httpx.get(
        f"{node.url}/v1/topics/form/messages", headers={"Accept": "application/x-sprawl-batch"}
    )
    assert b"sprawl-delay=0.5" in batch.content


@pytest.mark.long
def test_a_filtered_tail_resumes_without_loss(page, node, api):
    api.ok("PUT", "topics/keyed", partitions=3)
    page.open(node, "topics/keyed/tail?key=a")
    page.expect("Live", ".badge")
    page.click("Pause")
    api.publish("keyed", [{"payload": value, "key": value[0]} for value in ("a1", "b1", "a2")])
    page.click("Resume")
    page.expect_values(["a2", "a1"])
