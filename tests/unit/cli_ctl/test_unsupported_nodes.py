"""``sprawlctl`` does not mistake the response of a node before 0.6.0 for a success."""

from unittest.mock import AsyncMock

import pytest

from sprawl.cli.ctl.admin.cluster_upgrade import _request
from sprawl.cli.ctl.common import previews
from sprawl.errors import InvalidRequest, NotAvailable


@pytest.mark.parametrize(
    ("dry_run", "error", "message"),
    [
        (AsyncMock(return_value={"warnings": []}), NotAvailable, "a version before 0.6.0"),
        (AsyncMock(side_effect=InvalidRequest("unknown parameter")), InvalidRequest, "unknown"),
    ],
)
async def test_a_change_without_a_preview_is_not_confirmed(monkeypatch, dry_run, error, message):
    monkeypatch.setattr(previews, "is_interactive", lambda: True)
    with pytest.raises(error, match=message):
        await previews.confirm_effects("Edit?", lambda: previews.effects_of(dry_run()), yes=False)


async def test_an_upgrade_that_reports_no_level_has_failed():
    client = AsyncMock(**{"post.return_value": {"status": "finished"}})
    with pytest.raises(NotAvailable, match=r"a version before 0\.6\.0"):
        await _request(client, "/v1/cluster:upgrade")
