"""Steps, waits, children and output inside a task.

| Module | Job |
|---|---|
| ``api`` | The methods that a task calls, in their ``async`` and blocking forms |
| ``run`` | The stored entries of a job during one run of its task, and the requests that add to them |
| ``children`` | Child jobs, as a job batch whose members send their results as signals |
| ``protocol`` | The requests, and what a run needs from a broker |
| ``connection`` | Sends those requests through a client |
"""
