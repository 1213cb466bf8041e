"""Metrics and health disclose only what the caller may see."""

import pytest

from tests.support.polling import until


def test_metrics_name_only_permitted_topics_and_subscriptions(secured):
    def names(role):
        accept = {"Accept": "text/plain"}
        pages = [secured.call(role, "GET", "/metrics", node, accept) for node in secured.nodes]
        assert all(page.is_success for page in pages)
        return {name for name in known if any(name in page.text for page in pages)}

    known = {"orders.eu", "team-a", "secret.pay", "secret-sub"}
    until(lambda: names("admin") == known)
    assert names("app") == {"orders.eu", "team-a"}
    assert names("monitor") == set()


@pytest.mark.parametrize("path", ["/health", "/healthz?detailed=true"])
def test_health_details_need_the_monitor_right(secured, path):
    node = secured.nodes[-1]
    for url in (node.url, f"http://127.0.0.1:{node._health_port}"):
        for role in (None, "invalid", "consumer", "monitor"):
            body = secured.http.get(url + path, headers=secured.headers(role)).json()
            assert ("problems" in body, "slots" in body) == (role == "monitor",) * 2
