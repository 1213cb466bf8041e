"""A sidecar for clusters without authentication, whose nodes accept some requests only locally.

It checks the operator's token and repeats the request from inside the pod.
Usage: ``python -m sprawl.operator.admin_proxy POD_IP PORT NODE_PORT SECRET_DIRECTORY``.
"""

import hmac
import ssl
import sys
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from aiohttp import web

from sprawl.operator.node_api import origin, tls_options
from sprawl.security.rules import hash_token
from sprawl.util.tls import server_context


@dataclass(frozen=True, slots=True)
class _Proxy:
    """Reads its files for every request, because the kubelet replaces them on renewal."""

    address: str
    node_port: int
    secrets: Path

    async def forward(self, request: web.Request) -> web.Response:
        files = {path.name: path.read_bytes() for path in self.secrets.iterdir() if path.is_file()}
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if not hmac.compare_digest(hash_token(token).encode(), files["operator.sha256"]):
            return web.json_response({"detail": "the operator's token is required"}, status=401)
        options = tls_options(files)
        url = origin(self.address, self.node_port, has_tls=bool(options)) + request.rel_url.raw_path
        body = await request.json() if request.method == "PUT" else None
        try:
            async with aiohttp.request(request.method, url, json=body, **options) as response:
                return web.Response(status=response.status, body=await response.read())
        except aiohttp.ClientError:
            return web.json_response({"detail": "the node does not respond"}, status=502)

    def server_context(self) -> ssl.SSLContext:
        context, _ = server_context(
            str(self.secrets / "server-tls.crt"), str(self.secrets / "server-tls.key")
        )
        return context

    def reload_certificate(self, connection: ssl.SSLObject, *_: object) -> None:
        connection.context = self.server_context()


def main(address: str, port: str, node_port: str, directory: str) -> None:
    """Serve until SIGTERM."""
    proxy = _Proxy(address, int(node_port), Path(directory))
    app = web.Application()
    app.router.add_post("/v1/cluster/members/{action:.+}", proxy.forward)
    app.router.add_post("/v1/cluster:upgrade", proxy.forward)
    app.router.add_put("/v1/topics/{name}", proxy.forward)
    app.router.add_delete("/v1/{kind:topics|subscriptions}/{name}", proxy.forward)
    context = None
    if (proxy.secrets / "server-tls.crt").exists():
        context = proxy.server_context()
        context.sni_callback = proxy.reload_certificate
    web.run_app(app, host=address, port=int(port), ssl_context=context, print=None)


if __name__ == "__main__":
    main(*sys.argv[1:])
