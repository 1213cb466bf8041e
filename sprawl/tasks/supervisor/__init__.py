"""The worker command: a supervisor and the processes that run an application's tasks.

Each process records its leases in a journal in shared memory. When it dies, the supervisor reads the
journal and settles them.

The supervisor imports the application too, because it needs the credentials and each task's retry
policy. Four times a second a process replaces its journal with a snapshot, whose time shows that
its event loop runs. On Linux, the kernel kills a process group when the supervisor's end of a pipe
closes, because a blocked process could not react itself.

| Subject | Modules |
|---|---|
| The command | ``command``, ``loading``, ``reloading``, ``health`` |
| The supervisor | ``pool``, ``process``, ``recovery`` |
| A worker process | ``child``, ``monitor``, ``gate`` |
| Between them | ``journal``, ``channel`` |
"""
