"""The benchmark of all requests has a working case, or a reason, for each request of each interface."""

import pytest

from bench.request_costs import http_api
from bench.request_costs.__main__ import INTERFACES, main
from sprawl.edge.endpoints import ENDPOINTS


def test_each_http_case_names_an_endpoint():
    assert http_api.REQUESTS.keys() <= {one.name for one in ENDPOINTS}


@pytest.mark.long
@pytest.mark.needs("javascript-client")
@pytest.mark.parametrize("interface", INTERFACES)
def test_every_request_succeeds(interface, capsys):
    status = main(["--interface", interface, "--repeats", "1"])
    rows = capsys.readouterr().out.splitlines()
    assert (status, [one for one in rows if "FAILED" in one]) == (0, [])
    assert sum("×" in one for one in rows) >= 20
