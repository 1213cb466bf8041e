"""Convert between ``host:port`` strings and socket addresses."""

Address = tuple[str, int]


def parse_address(text: str) -> Address:
    """Split an already validated ``host:port`` or ``[ipv6]:port`` string."""
    host, _, port = text.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def format_address(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
