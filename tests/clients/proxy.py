"""An HTTP proxy that records, delays and loses publishes, and a TCP relay that can freeze."""

import re
import select
import socket
import threading
import time
from contextlib import closing, contextmanager, nullcontext, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, ThreadingTCPServer


class Proxy(ThreadingHTTPServer):
    """Forwards requests to ``target``.

    Attributes:
        publishes: The content type and body of each POST.
        faults: Functions for the next POSTs. Each runs after the node has responded, and the
            client then gets a truncated response.
        rejections: The status with which to reject requests, by method or by path.
        delay_s: Time for which each POST is held before it is forwarded.
    """

    request_queue_size = 128
    delay_s = 0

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
        if self.command == "POST":
            time.sleep(proxy.delay_s)
        # A long poll must not hold up the other requests.
        lock = nullcontext() if self.path.endswith(":pull") else proxy.lock
        with lock, closing(HTTPConnection(proxy.target.removeprefix("http://"))) as upstream:
            if status := proxy.rejections.get(self.command) or proxy.rejections.get(self.path):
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

    do_GET = do_POST = do_PUT = do_PATCH = do_OPTIONS = forward  # noqa: N815 - names that http.server calls


class Relay(ThreadingTCPServer):
    """Forwards TCP connections to ``target``.

    Attributes:
        is_frozen: Accept connections but forward nothing, like the kernel of a stopped process.
        is_down: Close every connection.
        generation: Raise it to make the open connections silent, as a load balancer can.
        rejected_count: Number of connections that were closed because of ``is_down``.
        delay_s: Time for which data is held in each direction.
        pull_sizes: The ``max`` of each pull.
        requests: The last word of each request's path, such as ``ack``, or ``poll`` for a long poll.
        poll_delay_s: Additional time for which a long poll is held.
        starts_count: Number of requests that report started jobs.
        response_delays_s: Times for which the next responses that deliver messages are held.
        release_delay_s: Additional time for which a request that releases jobs is held.
    """

    request_queue_size = 128
    daemon_threads = True
    is_frozen = is_down = False
    rejected_count = starts_count = generation = delay_s = release_delay_s = poll_delay_s = 0

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _RelayHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.target = ("127.0.0.1", int(target.rpartition(":")[2]))
        self.pull_sizes, self.requests, self.response_delays_s = [], [], []

    def record_request(self, data):
        """Record the requests that start in ``data``. A pull is recorded with its body."""
        words = re.findall(rb"(\w+)(?:\?\S*)? HTTP/1\.1\r\n", data)
        self.requests.extend(word.decode() for word in words if word != b"pull")
        for wait_s in re.findall(rb'"wait_s":([\d.]+)', data):
            self.requests.append("poll" if float(wait_s) else "pull")
            if float(wait_s):
                time.sleep(self.poll_delay_s)

    def server_close(self):
        self.is_down = True
        super().server_close()


class _RelayHandler(BaseRequestHandler):
    def handle(self):
        relay, generation = self.server, self.server.generation
        with suppress(OSError), socket.create_connection(relay.target) as upstream:
            peers = {self.request: upstream, upstream: self.request}
            while not relay.is_down:
                for source in select.select(peers, [], [], 0.05)[0]:
                    if relay.is_frozen or relay.is_down or relay.generation != generation:
                        time.sleep(0.05)
                    elif data := source.recv(65_536):
                        relay.pull_sizes.extend(map(int, re.findall(rb'{"max":(\d+)', data)))
                        if source is self.request:
                            relay.record_request(data)
                        relay.starts_count += data.count(b'"started":true')
                        if relay.response_delays_s and b'"ack_id":' in data:
                            time.sleep(relay.response_delays_s.pop(0))
                        if b'"untried":true' in data:
                            time.sleep(relay.release_delay_s)
                        time.sleep(relay.delay_s)
                        peers[source].sendall(data)
                    else:
                        return
            relay.rejected_count += 1


@contextmanager
def open_proxy(target, kind=Proxy):
    with kind(target) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
