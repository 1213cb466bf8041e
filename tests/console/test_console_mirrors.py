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
