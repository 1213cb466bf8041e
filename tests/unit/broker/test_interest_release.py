"""A subscription whose creator's rights are unknown causes no removal."""

from sprawl.broker.interests.release import may_hold_failures, releases_messages
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.users import Rights, UserRecord
from sprawl.system.clock import SystemClock


def test_retries_are_held_unless_the_creator_is_known_to_be_a_reader():
    rules = RuleAuthenticator([], SystemClock(), list)
    config = SubscriptionConfig(topics=("jobs",), dead_letter="work.dead")
    subscription = SubscriptionInfo("work", config, 0, creator="ann")
    for rules.has_current_users in (False, True):
        assert may_hold_failures("work", "ann", "jobs", rules)
        assert not releases_messages(subscription, "jobs", rules)

    rules.put_user("ann", UserRecord("ann", Rights(read=("jobs",)), sha256="a"))
    assert not may_hold_failures("work", "ann", "jobs", rules)
    rules.put_user("bob", UserRecord("bob", Rights(subscriptions=("work",)), sha256="b"))
    assert may_hold_failures("work", "ann", "jobs", rules)
