"""Run an operation on the leader of its slot, whichever node that is.

Code that is not serving a routed HTTP request passes one of the typed ``requests`` to
``router.OperationRouter.run``. The router executes it directly if this node leads the slot, and
otherwise sends it to the leader as a peer RPC. Each operation has a row in ``operation_table``.
"""
