"""Shared nodes and a browser."""

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import Page
from tests.support.programs.browser import open_browser


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node"), enableAi=True) as node:
        yield node


@pytest.fixture
def api(node):
    with Api(node) as api:
        yield api


@pytest.fixture(scope="module")
def secure_node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("secure"), secure=True) as node:
        yield node


@pytest.fixture
def admin(secure_node):
    with Api(secure_node, secure_node.token) as api:
        yield api


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("browser"), "--window-size=1360,1000") as browser:
        yield browser


@pytest.fixture
def page(browser):
    page = Page(browser)
    yield page
    errors = page.errors()
    browser.get("about:blank")
    assert errors == []
