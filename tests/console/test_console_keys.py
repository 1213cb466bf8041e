"""The console pauses a key, and gives it its own limits."""

import pytest

from sprawl.client.key_overrides import KeyOverride
from sprawl.client.sync import Client

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_an_override_is_added_paused_edited_and_reset(page, node):
    key = "<b>acme</b>"
    with Client(node.url) as client:
        subscriptions = client.subscriptions()
        subscriptions.put("exports", topics=["exports"], max_in_flight_per_key=1)

        def expect(*overrides):
            page.wait(lambda: tuple(subscriptions.list_keys("exports")) == overrides)

        page.open(node, "subscriptions/exports/keys")
        page.expect("No key is paused")
        page.click("Add override")
        page.submit(key=key, max_in_flight="0", max_rate="120/min")
        expect(KeyOverride(key.encode(), 0, 2, paused=False))
        page.expect(key, "td[data-label=Key]")
        page.expect("Unlimited", "td")
        page.click("Pause key")
        page.expect("Paused", "td .badge")
        page.click("Edit", "td button")
        page.submit(max_rate="")
        expect(KeyOverride(key.encode(), 0, None, paused=True))
        page.click("Reset")
        page.expect("No key is paused")
        expect()
