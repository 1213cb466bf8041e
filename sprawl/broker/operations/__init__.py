"""Run an operation on the leader of its slot, whichever node that is.

Code that is not serving a routed HTTP request builds one of the typed ``requests`` and passes it to
``router.OperationRouter.run``. The router executes it directly if this node leads the slot, and
otherwise sends it to the leader as a peer RPC. ``LocalBroker`` executes the operations, and
``access`` authorizes and audits them.
"""
