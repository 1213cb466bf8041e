"""The console shows a mirror's lag and errors until its promotion."""

import pytest

from tests.support.api.imports import IMPORT, SOURCE, import_body, record

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_from_the_warning_to_the_failed_partition(page, node, api):
    api.ok("PUT", "topics/copied", partitions=2, mirror=SOURCE)
    partitions = [
        {"partition": 0, "source_end_offset": 900, "end_offset": 123, "contact_age_s": 1},
        {"partition": 1, "error": "<b>too large</b>"},
    ]
    api.ok("POST", "mirrors:report", topics=[{"topic": "copied", "partitions": partitions}])
    page.open(node)
    page.expect("Mirror copied: Failed", ".notice.warn")
    page.click("copied", ".notice a")
    page.expect("Read-only mirror", ".badge")
    page.wait(lambda: {"Copying", "777", "Failed", "<b>too large</b>"} <= set(page.texts("td")))
    assert "Publish" not in page.texts(".tabs a")
    api.ok("POST", "topics/copied:promote")
    page.expect("Publish", ".tabs a")
    assert "Mirror" not in page.texts(".tabs a")


def test_the_newest_messages_precede_a_long_gap(page, node, api):
    api.ok("PUT", "topics/sparse", mirror=SOURCE)
    body = import_body(0, [record(offset) for offset in range(300)], 1 << 33)
    url = "/v1/topics/sparse/messages?partition=0"
    api.post(url, content=body, headers=IMPORT).raise_for_status()
    page.open(node, "topics/sparse/messages")
    page.expect_values([str(offset) for offset in range(299, 249, -1)])


def test_a_reader_follows_a_mirror_until_it_is_current(page, secure_node, admin):
    def report(end_offset):
        partition = {"partition": 0, "source_end_offset": 3, "end_offset": end_offset}
        topic = {"topic": "replica", "partitions": [partition | {"contact_age_s": 1}]}
        admin.ok("POST", "mirrors:report", topics=[topic])

    admin.ok("PUT", "topics/replica", mirror=SOURCE)
    report(0)
    token = secure_node.create_user("reader", read=["replica"], publish=["replica"])
    page.open_as(secure_node, token, "topics/replica/mirror")
    page.expect("3", "td[data-label=Lag]")
    assert (page.actions(), "Publish" in page.texts(".tabs a")) == ([], False)
    body = import_body(0, [record(offset) for offset in range(3)], 3)
    url = "/v1/topics/replica/messages?partition=0"
    admin.post(url, content=body, headers=IMPORT).raise_for_status()
    report(3)
    page.expect("Current", "td .badge")
    page.click("Messages")
    page.expect_values(["2", "1", "0"])
