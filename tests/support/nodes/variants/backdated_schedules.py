"""A node that creates schedules as of 1 April 2025, and fails to run those of topic ``broken``."""

import sys
from unittest import mock

from sprawl.broker.schedules import admin, publisher
from sprawl.cli.node import main
from sprawl.delivery.schedules.recurrence import occurrence_after


def _fail_if_broken(config, time_s):
    if config.topic == "broken":
        raise OverflowError
    return occurrence_after(config, time_s)


mock.patch.object(admin, "schedule_clock_s", return_value=1_743_465_600).start()
mock.patch.object(publisher, "occurrence_after", _fail_if_broken).start()

if __name__ == "__main__":
    sys.exit(main())
