"""A subscription whose creator's rights are unknown causes no removal."""

from types import SimpleNamespace

from sprawl.broker.claims.service import Claims
from sprawl.clock import SystemClock
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.security.authenticator import RuleAuthenticator


def test_retries_are_held_while_the_users_are_not_current():
    rules = RuleAuthenticator([], SystemClock(), list)
    delivery = SimpleNamespace(scheduler=SimpleNamespace())
    claims = Claims(engine=None, delivery=delivery, groups=None, disk=None, rules=rules)
    config = SubscriptionConfig(topics=("jobs",), dead_letter="work.dead")
    subscription = SubscriptionInfo("work", config, 0, creator="ann")

    rules.has_current_users = False
    assert claims.holds_failures(subscription, "jobs")
    assert not claims.releases(subscription, "jobs")

    # The user turns out to have no rights.
    rules.has_current_users = True
    assert not claims.holds_failures(subscription, "jobs")
