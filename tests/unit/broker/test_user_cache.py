"""A node trusts its copy of the users only while it can tell that the copy is current."""

from unittest.mock import AsyncMock, Mock

from sprawl.broker.operations.requests.users import UserChanges
from sprawl.broker.users import cache as module
from sprawl.delivery.state.users import UsersVersion, user_key
from sprawl.security.users import UserRecord, encode_user


def make_cache(*responses):
    authenticator, slots = Mock(), Mock()
    slots.view.settings.user_cache_ttl_s = 60
    router = Mock(run=AsyncMock(side_effect=responses))
    return module.UserCache(authenticator, router, slots), authenticator


async def test_users_that_arrive_after_an_empty_copy_expired_need_a_new_lease():
    key, value = user_key("shop"), encode_user(UserRecord("shop", sha256="a" * 64))
    complete = UserChanges({}, UsersVersion(1))
    cache, authenticator = make_cache(complete, UserChanges({key[1]: {key: value}}, None), complete)
    await cache._synchronize()
    cache._expire_lease()
    assert authenticator.has_current_users
    await cache._synchronize()
    assert not authenticator.has_current_users
    await cache._synchronize()
    assert authenticator.has_current_users
