"""Signing in to the console over TLS, with a JWT and with a password, in Chromium."""

import time

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import ENTER
from tests.support.security.issuer import Issuer
from tests.support.security.tls import TlsNode
from tests.support.security.users import Admin

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_the_console_works_over_tls(page, tmp_path):
    admin = Admin(tmp_path)
    node = TlsNode(tmp_path, SPRAWL_AUTH_FILE=admin.file)
    # The browser does not know the test's CA.
    page.browser.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": True})
    try:
        node.start()
        page.browser.get(node.url)
        page.fill(token=admin.token + ENTER)
        page.click("Topics", "aside a")
        page.click("Create topic")
        page.submit(name="secured")
        page.click("Publish")
        page.fill(value="1", key=ENTER)
        page.expect("Published to partition 0")
        page.click("Live tail")
        page.expect_values(["1"])
        assert {url[: len(node.url)] for url, _ in page.requests()} == {node.url}
    finally:
        page.browser.execute_cdp_cmd("Security.setIgnoreCertificateErrors", {"ignore": False})
        node.kill()


def test_a_jwt_has_the_rights_of_its_rule_while_both_are_valid(page, tmp_path):
    admin, issuer, keys = Admin(tmp_path), Issuer(), tmp_path / "jwks"
    keys.write_bytes(issuer.jwks())
    without_rule = admin.file.read_text()
    admin.file.write_text(f"{without_rule}jwt groups=billing read=orders\n")
    flags = {"jwtIssuer": issuer.url, "jwtAudience": "sprawl", "jwtJwks": keys}
    with Node(tmp_path, authFile=admin.file, **flags) as node, Api(node, admin.token) as api:
        for topic in ("orders", "payroll"):
            api.publish(topic, ["hello"])
        page.open(node, "topics")
        page.fill(token=issuer.sign(groups="billing", exp=time.time() - 3_600) + ENTER)
        page.find("[role=alert]")
        page.fill(token=issuer.sign(groups="sales") + ENTER)
        page.expect("Only topics that you may use are listed")
        page.click("Sign out")
        page.fill(token=issuer.sign(groups="billing") + ENTER)
        page.wait(lambda: page.texts("td.name") == ["orders"])
        page.expect("ada", "aside footer")
        page.click("orders")
        page.expect_values(["hello"])

        admin.file.write_text(without_rule)
        page.expect("not allowed", "[role=alert]")
        assert page.values() == []


def test_a_password_is_rejected_and_can_be_rotated(page, secure_node, admin):
    password = "correct-horse-battery"
    admin.ok("POST", "users", name="legacy", password=password, read=["orders"])
    page.open_as(secure_node, "", "users/legacy")
    page.fill(token=password + ENTER)
    page.find("[role=alert]")
    page.expect("A password works only for Kafka clients")
    page.fill(token=secure_node.token + ENTER)
    page.expect("Password, SCRAM-SHA", "dd")
    page.click("Rotate")
    page.submit(password="another-horse-battery")
    page.expect("previous secret is valid")
    assert "horse" not in page.text()


def test_a_console_that_fails_to_load_says_what_to_do(page, secure_node):
    page.browser.execute_cdp_cmd("Network.enable", {})
    page.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/views/topics.js"]})
    try:
        page.open(secure_node)
        page.expect("reload the page")
    finally:
        page.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})
        page.browser.execute_cdp_cmd("Network.disable", {})
    page.script("sessionStorage.clear()")
    page.browser.refresh()
    page.expect("Sign in to Sprawl")
    assert "reload the page" not in page.text()
