"""The capacity page in Chromium."""

import pytest

from tests.support.polling import until

pytestmark = [pytest.mark.needs("chromium", "chromedriver", "selenium"), pytest.mark.long]


def test_capacity_page_plots_the_load_and_plans_for_growth(page, node, api):
    def is_measured():
        api.publish("growing", ["x" * 1_000] * 10)
        return any(one["name"] == "growing" for one in api.ok("GET", "capacity")["topics"])

    until(is_measured)
    page.open(node)
    page.click("Capacity")
    page.expect("growing", "td a")
    assert len(page.texts(".chart canvas")) == 2
    page.choose("growth", "3× the load")
    requested = "return performance.getEntriesByType('resource').map((one) => one.name)"
    page.wait(lambda: any(url.endswith("v1/capacity?growth=3") for url in page.script(requested)))
    page.expect("growing", "td a")
