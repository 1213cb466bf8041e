"""The console's static files, and the API features that it relies on."""

import hashlib
import time
import tomllib
from datetime import datetime

import pytest

from sprawl.console.assets import STATIC, load_assets
from tests.console.page import wait_for


def test_only_browsers_are_redirected_from_the_root(api):
    for accept in ("*/*", "application/json", "text/html;q=0"):
        assert api.get("/", headers={"Accept": accept}).status_code == 404
    headers = {"Accept": "text/html,*/*;q=0.8"}
    for path in ("/", "/console"):
        response = api.get(path, headers=headers, follow_redirects=True)
        assert (response.status_code, response.url.path) == (200, "/console/")
    assert api.post("/", headers=headers).status_code == 404


def test_files_have_a_strict_policy_and_can_be_revalidated(api):
    for name in load_assets():
        response = api.get(f"/console/{name}")
        assert response.content == (STATIC / name).read_bytes()
        policy = response.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "unsafe" not in policy
        cached = api.get(f"/console/{name}", headers={"If-None-Match": response.headers["ETag"]})
        assert (cached.status_code, cached.content) == (304, b"")


def test_other_files_are_not_served(api):
    for name in ("missing.js", "lib", "%2e%2e/assets.py", "..%2fassets.py"):
        assert api.get(f"/console/{name}").status_code == 404


def test_vendored_files_match_their_checksums():
    sums = STATIC / "vendor/SHA256SUMS.txt"
    files = sorted(set(sums.parent.iterdir()) - {sums})
    actual = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}" for path in files]
    assert actual == sums.read_text().splitlines()


def test_every_file_is_served_and_packaged(pytestconfig):
    project = tomllib.loads((pytestconfig.rootpath / "pyproject.toml").read_text())
    patterns = project["tool"]["setuptools"]["package-data"]["sprawl.console"]
    packaged = {p for pattern in patterns for p in STATIC.parent.glob(pattern) if p.is_file()}
    assert packaged == {STATIC / name for name in load_assets()}


def test_topic_search_ignores_case_and_reports_tiers(api):
    for name in ("eu.Orders", "us.orders.new", "us.refunds"):
        api.publish(name, ["x"])

    def names(query):
        return [topic["name"] for topic in api.ok("GET", f"topics?{query}")["topics"]]

    assert names("search=%20ORDERS") == ["eu.Orders", "us.orders.new"]
    assert names("search=orders&prefix=us") == ["us.orders.new"]
    assert names("search=é") == names(f"search={'x' * 300}") == []
    first = api.ok("GET", "topics?search=orders&limit=1")
    assert first["topics"][0]["tiers"]["memory"]["messages"] == 1
    assert names(f"search=orders&page_token={first['next_page_token']}") == ["us.orders.new"]


def test_load_history_ends_now_and_is_null_before_the_start(api):
    path = "node/history?resource=memory&step_s=1&count=3600"
    wait_for(lambda: any(api.ok("GET", path)["values"]))
    history = api.ok("GET", path)
    assert (len(history["values"]), history["values"][0]) == (3600, None)
    assert abs(datetime.fromisoformat(history["start"]).timestamp() + 3600 - time.time()) < 60
    for query in ("resource=gpu", "step_s=2", "count=3601"):
        assert api.get(f"/v1/node/history?{query}").json()["code"] == "invalid_parameter"


def test_subscriptions_can_be_listed_by_topic(api):
    for name, topics in {"exact": ["x", "fruit.a"], "pattern": ["fruit.*"], "other": ["x"]}.items():
        api.ok("PUT", f"subscriptions/{name}", topics=topics)
    listed = api.ok("GET", "subscriptions?topic=fruit.a")["subscriptions"]
    assert [one["name"] for one in listed] == ["exact", "pattern"]
    assert api.ok("GET", "subscriptions?topic=é..")["subscriptions"] == []


@pytest.mark.long
def test_activity_has_rates_and_backlogs(api):
    api.ok("PUT", "subscriptions/sampled", topics=["sampled"])
    api.publish("sampled", ["x"] * 40)
    query = "scope=subscriptions&name=sampled"
    wait_for(lambda: api.activity(query).get("sampled", {}).get("backlog", [0])[-1] == 40)
    assert max(api.activity("scope=topics")["sampled"]["published_per_s"]) > 0
    assert api.activity("count=1")[""]["backlog"] == [40]
    for query in ("scope=groups", "count=0", "count=181", "scope=topics&count=31", "name=x"):
        assert api.get(f"/v1/activity?{query}").json()["code"] == "invalid_parameter"
