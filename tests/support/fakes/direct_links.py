"""A base for fake links that hand encoded requests to another node's endpoint."""

from functools import cached_property
from inspect import isawaitable

from sprawl.rpc.endpoint import RpcEndpoint


class DirectLinks:
    """Serves the requests that are registered with ``rpc``. A subclass defines ``call``."""

    @cached_property
    def rpc(self):
        return RpcEndpoint(self)

    def on_request(self, channel, handler):
        pass

    async def serve(self, channel, body, sender="node-a"):
        response = self.rpc.dispatch(channel, sender, body)
        return await response if isawaitable(response) else response
