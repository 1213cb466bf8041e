"""``sprawlctl`` does not mistake a missing preview for a harmless change."""

from unittest.mock import AsyncMock

import click
import pytest

from sprawl.cli.ctl.common import confirmation, previews
from sprawl.errors import BadAnswer, Conflict, InvalidRequest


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


@pytest.mark.parametrize(("may_be_done", "text"), [(False, "was not"), (True, "may have been")])
async def test_a_rejected_retry_may_have_been_applied(monkeypatch, capsys, may_be_done, text):
    fields = {"effects": [], "confirmation": "token"}
    error = Conflict("the change was not applied", code="preview_outdated", members=fields)
    error.may_be_done = may_be_done
    monkeypatch.setattr(confirmation, "confirm", lambda _: False)
    change = confirmation.ConfirmedChange(AsyncMock(), previews.read_preview(fields))
    with pytest.raises(click.Abort):
        await change.apply(AsyncMock(side_effect=error))
    assert f"the change {text} applied" in capsys.readouterr().err
