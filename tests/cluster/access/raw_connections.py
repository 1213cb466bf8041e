"""Open plain TCP connections and read the status codes of their responses."""

import re
import socket


def dial(node, data=b""):
    connection = socket.create_connection(("127.0.0.1", node.port), timeout=30)
    connection.sendall(data)
    return connection


def statuses(connection, count=1):
    received = b""
    while len(found := re.findall(rb"HTTP/1\.1 (\d+)", received)) < count:
        data = connection.recv(65_536)
        assert data, received[-500:]
        received += data
    return [int(status) for status in found]
