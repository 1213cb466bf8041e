"""An HTTP proxy that records publishes, and can lose their responses."""

import threading
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Proxy(ThreadingHTTPServer):
    """Forwards requests to ``target``.

    Attributes:
        publishes: The content type and body of each POST.
        faults: Functions for the next POSTs. Each runs after the node has responded, and the
            client then gets a truncated response.
        rejections: The status with which to reject requests, by method.
    """

    request_queue_size = 128

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url, self.target = f"http://127.0.0.1:{self.server_port}", target
        self.publishes, self.faults, self.rejections = [], [], {}
        self.lock = threading.Lock()

    @property
    def producer_ids(self):
        return {body[43:51] for kind, body in self.publishes if kind.endswith("batch")}


class _Handler(BaseHTTPRequestHandler):
    def forward(self):
        proxy = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with proxy.lock, closing(HTTPConnection(proxy.target.removeprefix("http://"))) as upstream:
            if status := proxy.rejections.get(self.command):
                self.respond(status, [("Access-Control-Allow-Origin", "*")], b"")
                return
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            content = response.read()
            if self.command == "POST":
                proxy.publishes.append((self.headers["Content-Type"], body))
                if proxy.faults and response.status < 300:
                    proxy.faults.pop(0)()
                    content = content[:1]
            self.respond(response.status, response.getheaders(), content)

    def respond(self, status, headers, content):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "connection":
                self.send_header(name, value)
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_OPTIONS = forward  # noqa: N815 - names that http.server calls


@contextmanager
def open_proxy(target):
    with Proxy(target) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
