"""Job batches: sets of jobs that a final job follows; see docs/design/outcomes.md#job-batches.

| Module | Job |
|---|---|
| ``service`` | Serves the requests, on the leader of a job batch's slot. Start here |
| ``submission`` | Validates and stores a submission |
| ``runner`` | Writes each change, and then publishes final jobs and cancels members |
| ``publisher`` | Publishes jobs in a transaction that also changes their job batch |
| ``reports`` | Sends the outcomes of members to their job batches |
| ``lost_members`` | Finds the members that will never have an outcome |
| ``members`` | Cancels and looks up members, on the leader of their partition |
| ``access`` | Decides who may see and change a job batch |
"""
