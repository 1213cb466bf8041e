"""The worker command: a supervisor and the processes that run an application's tasks.

Each process records its leases in a journal in shared memory. When it dies, the supervisor reads the
journal and settles them. ``docs/design/clients.md`` gives the reasons for the rules.

| Subject | Modules |
|---|---|
| The command | ``command``, ``loading``, ``reloading``, ``health`` |
| The supervisor | ``pool``, ``process``, ``recovery`` |
| A worker process | ``child``, ``monitor``, ``gate`` |
| Between them | ``journal``, ``channel`` |
"""
