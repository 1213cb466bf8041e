"""The console's pages for users, in Chromium."""

import pytest

from sprawl.testing import Node
from tests.console.page import ENTER, ESCAPE
from tests.support.security.users import Admin, login_status, send

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_a_user_is_created_edited_rotated_and_revoked(page, tmp_path):
    def copy_token():
        token = page.find("[name=token]").get_attribute("value")
        page.submit()
        return token

    admin, name = Admin(tmp_path), "team/<b>é"
    with Node(tmp_path, authFile=admin.file) as node:
        page.open(node, "users")
        page.fill(token=admin.token + ENTER)
        page.click("Create user")
        page.fill(name=name, expires="2 days", publish="a..b" + ENTER)
        page.expect_field_error("publish", "is not a topic")
        page.fill(publish="orders.>, refunds" + ENTER)
        first = copy_token()
        page.expect("Expiring", ".badge")
        page.expect(f"credential of {name} expires", ".problems")

        page.click(name)
        page.click("Edit")
        page.submit(read="orders.>", publish="", expires="")
        caller = send(node, first).json()
        assert (caller["read"], caller["publish"], caller["expires"]) == (["orders.>"], [], None)

        page.click("Rotate")
        page.fill(overlap="10m")
        page.expect("nothing else stops", "dialog")
        page.click(None, "button.primary")
        second = copy_token()
        page.expect("previous secret is valid")
        assert login_status(node, first) == login_status(node, second) == 200

        page.click("Revoke")
        page.submit(confirm=name)
        assert login_status(node, first) == login_status(node, second) == 401
        page.click("ops")
        page.expect("is in the auth file")
        assert "Revoke" not in page.texts("button")


def test_the_usage_of_a_quota_is_shown(page, tmp_path):
    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node:
        quotas = {"partitions": 5, "stored_bytes": 1 << 20}
        admin.create(node, "shop", publish=["shop.>"], quotas=quotas)
        admin.call(node, "PUT", "/v1/topics/shop.orders", partitions=2)
        page.open(node, "users")
        page.fill(token=admin.token + ENTER)
        page.expect("2 of 5 partitions · 0 B of 1")
        page.click("shop")
        page.wait(lambda: page.texts("h2") == ["Rights", "Quotas", "Credential"])
        assert page.texts("dt") == ["Publish to", "Storage", "Partitions", "Kind", "Expires"]
        page.expect("2 of 5", "dd")
        page.click("Overview")
        page.expect("40% of partitions", ".badge")


def test_a_schedule_shows_its_owner_and_only_that_user_gets_its_controls(page, tmp_path):
    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node:
        token = admin.create(node, "shop", publish=["jobs"], read=["jobs"])
        for name, author in {"nightly": admin.token, "own": token}.items():
            body = {"topic": "jobs", "cron": "@yearly"}
            assert send(node, author, "PUT", f"/v1/schedules/{name}", body).is_success
        page.open(node, "schedules")
        page.fill(token=token + ENTER)
        page.wait(lambda: {"ops", "shop"} <= set(page.texts("td")))
        page.click("nightly")
        page.expect("ops", "dd")
        assert "Edit" not in page.texts("button")
        page.click("Schedules")
        page.click("own")
        page.expect("shop", "dd")
        assert "Edit" in page.texts("button")


def test_an_admin_is_warned_before_it_locks_itself_out(page, secure_node):
    token = secure_node.create_user("myself", admin=True)
    page.open_as(secure_node, token, "users/myself")
    page.click("Revoke")
    page.expect("is your own credential: you lose the admin right", "dialog")
    page.press(ESCAPE)
    page.click("Edit")
    page.choose("admin", "No")
    page.click("Save")
    page.expect("is your own credential: you lose the admin right", "dialog")
    assert send(secure_node, token).json()["admin"]


def test_an_expiry_and_a_quota_are_shown_as_they_were_entered(page, secure_node, admin):
    page.browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "America/Denver"})
    try:
        page.open_as(secure_node, secure_node.token, "users")
        page.click("Create user")
        page.click("More settings", "summary")
        page.fill(name="small", publish="small", quotas_stored_bytes="1 MB")
        page.fill(expires="2020-01-31" + ENTER)
        page.expect_field_error("expires", "is in the past")
        page.fill(expires="2099-01-31" + ENTER)
        page.click("Done")
        page.click("small")
        page.expect("2099-01-31 00:00 UTC", "dd")
        page.expect("1 MB", "dd")
    finally:
        page.browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})
    admin.publish("small", ["x" * 900_000])
    page.expect("Storage quota is 90% used; the largest user is credential small", ".problems")
