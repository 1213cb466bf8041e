"""``sprawlctl`` does not mistake a missing preview for a harmless change."""

from unittest.mock import AsyncMock

import pytest

from sprawl.cli.ctl.common import previews
from sprawl.errors import BadAnswer, InvalidRequest


@pytest.mark.parametrize(
    ("dry_run", "error", "message"),
    [
        (AsyncMock(return_value={"warnings": []}), BadAnswer, "dry_run"),
        (AsyncMock(side_effect=InvalidRequest("unknown parameter")), InvalidRequest, "unknown"),
    ],
)
async def test_a_change_without_a_preview_is_not_confirmed(dry_run, error, message):
    with pytest.raises(error, match=message):
        await previews.effects_of(dry_run())
