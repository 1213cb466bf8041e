"""The dry runs of the Python client report effects and change nothing."""

import pytest

from sprawl.client.sync import Client
from tests.support.api.dry_runs import observe, prepare, unchanged
from tests.support.polling import until


@pytest.mark.medium
def test_every_dry_run_has_effects_and_changes_nothing(node):
    with Client(node.url) as client:
        dry_runs = prepare(client, "dry")
        until(lambda: observe(client, "dry") == unchanged("dry"))
        for name, dry_run in dry_runs.items():
            result = dry_run()
            effects = result if name.endswith("delete") else result.effects
            assert name.endswith("delete") or result.dry_run, name
            assert effects, name
            assert observe(client, "dry") == unchanged("dry"), name
        assert dry_runs["dead-letter purge"]().messages == 1
        previewed = dry_runs["subscription delete"]()
        assert client.subscriptions().delete("dry") == previewed
