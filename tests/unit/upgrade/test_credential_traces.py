"""The records that show that a log was written with authentication."""

import pytest

from sprawl.delivery.groups.memberships import Membership, _encode
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.upgrade.credential_traces import names_credential


@pytest.mark.parametrize(("owner", "expected"), [("app", True), ("", False), ("$anonymous", False)])
def test_a_group_counts_if_a_credential_owns_it(owner, expected):
    (chunk,) = _encode(Membership("billing", owner_credential=owner))
    key = kind_code("GROUP_MEMBERS") + bytes(11)
    assert names_credential({b"/\0\1" + key: chunk}) == expected
    assert not names_credential({b"/\0\1" + key: chunk[:-5]})
