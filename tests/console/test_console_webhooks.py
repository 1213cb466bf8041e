"""A webhook subscription from its creation to its recovery, in Chromium."""

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.support.programs.push_receiver import Receiver, answer

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_a_failing_webhook_is_diagnosed_and_only_an_admin_changes_it(page, tmp_path):
    with (
        Receiver(lambda _: answer(503)) as receiver,
        Node(tmp_path, secure=True, pushAllow="127.0.0.1") as node,
        Api(node, node.token) as api,
    ):
        api.publish("events", [f"event {n}" for n in range(20)])
        page.open_as(node, node.token, "subscriptions")
        page.click("Create subscription")
        page.click("More settings", "summary")
        page.fill(
            name="hook", topics="events", retry="1s", max_attempts="0", push_url=receiver.url()
        )
        page.submit(push_headers="X-Key: hunter2")
        page.expect("The webhook fails", ".notice")
        page.expect("503", ".notice")
        assert "Workers" not in page.texts(".tabs a")
        page.click("Settings")
        page.expect(receiver.url(), "dd")

        reader = node.create_user("reader", read=["events"], subscriptions=["hook"])
        page.open_as(node, reader, "subscriptions/hook/settings")
        page.expect("Only an admin can change")
        assert page.actions() == []
        assert "hunter2" not in page.text() and receiver.url() not in page.text()
        page.click("Messages")
        page.expect("event 0", "td")
        assert not {"Cancel job", "Promote", "Retry all"} & set(page.texts("button"))

        page.open_as(node, node.token, "subscriptions/hook")
        page.click("Pause")
        receiver.respond = lambda _: answer(200)
        page.click("Resume")
        page.expect("0 messages, 0 B")
        page.wait(lambda: not page.texts("main .notice"))
        page.expect("Active", ".page-header .badge")
