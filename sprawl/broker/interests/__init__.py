"""Compute who still needs the messages of a partition.

An *interest* is the first offset that a subscription, a consumer group, a pending delay, a retry or
an open transaction needs. Acknowledged retention, job ids, previews and ``doctor`` all use these interests.

Start with ``model``. ``service`` collects the interests in a partition's leader, ``groups`` has those
of a group coordinator, and ``release`` decides whose acknowledgements can cause a removal.
``acknowledged`` and ``delays`` are the jobs that remove what no interest needs. ``excess`` finds
the messages behind a hold that exceed a limit, and ``locator`` the unsettled ones that only the log
shows. ``blocked`` reports the partitions from which nothing can be removed.
"""
