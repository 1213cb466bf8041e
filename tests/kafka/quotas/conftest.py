"""One node or four with an admin token, on which each test creates its own users."""

import pytest

from tests.support.kafka.teams import deploy_secured


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def sprawl(request, tmp_path_factory):
    with deploy_secured(tmp_path_factory.mktemp("quotas"), request.param) as deployment:
        yield deployment
