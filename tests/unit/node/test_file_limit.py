"""The node's limit on open files."""

import resource
from unittest.mock import patch

from sprawl.limits import PUSH_SHARED_CONNECTIONS_MAX, PUSH_SUBSCRIPTIONS_MAX
from sprawl.node.process.runtime import raise_file_limit


def test_file_limit_includes_webhook_connections() -> None:
    with (
        patch.object(resource, "getrlimit", return_value=(1_024, 65_536)),
        patch.object(resource, "setrlimit") as setrlimit,
    ):
        assert not raise_file_limit(1_000)
    _, (soft, _) = setrlimit.call_args.args
    assert soft > 1_000 + PUSH_SUBSCRIPTIONS_MAX + PUSH_SHARED_CONNECTIONS_MAX
