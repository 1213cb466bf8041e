"""Jobs with steps, against DBOS on PostgreSQL and against Restate.

One Python process on CPU 1 has the worker and its callers, each of which starts a job and waits for
its result. The server is on CPU 0, and syncs every step. A sample covers four seconds, after a
warm-up.

| Row | Workload |
|---|---|
| ``steps-jobs`` | Jobs of ten empty ``async`` steps, 100 at once |
| ``steps-100``, ``steps-1000`` | One job at a time. The time of its steps is measured inside the job, and divided by their number |
| ``steps-suspended`` | The node's growth from half a million to a million jobs with a step and a wait, and its CPU time in 15 idle seconds |
"""
