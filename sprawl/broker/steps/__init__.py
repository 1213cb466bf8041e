"""The steps, signals and output of jobs. See docs/design/steps.md.

``sprawl.util.step_log`` has the entries of one job, and the rules for adding to them. The work for
each job of a request is in ``sprawl._hot.step_requests`` and ``sprawl._hot.step_table``.

| Module | Job |
|---|---|
| ``store`` | Reads, commits and rewrites the step logs in a subscription's private topic |
| ``service`` | Checks leases, suspends and wakes jobs, and cancels their children |
| ``cleaner`` | Removes the step logs of finished jobs |
| ``recovery`` | Wakes the jobs whose signal was restored without its effect |
"""
