"""The steps, signals and output of jobs. See docs/design/steps.md.

| Module | Job |
|---|---|
| ``step_log`` | The entries of one job, and the rules for adding to them. No I/O |
| ``store`` | Reads and appends step logs in a subscription's private topic |
| ``service`` | Checks leases, suspends and wakes jobs, and cancels their children |
| ``cleaner`` | Removes the step logs of finished jobs |
"""
