"""The banner and the ready line that end a node's startup."""

import shlex
import shutil
import sys
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Final

from sprawl.cluster.addresses import format_address
from sprawl.common.model import start_of
from sprawl.limits import MIB
from sprawl.node.data.file_system import is_in_memory
from sprawl.node.network.peer_settings import WILDCARDS
from sprawl.node.object_store import object_store
from sprawl.node.view import LiveView

_UNPRIVILEGED_PORT_MIN: Final = 1_024
_PORT_MAX: Final = 65_535


def banner_lines(view: LiveView, warnings: Sequence[str] = ()) -> list[str]:
    """Return the node's identity, addresses and tiers, any ``warnings``, and what to try first."""
    settings = view.settings
    port = settings.http_port or view.http_port
    health = f":{view.health_port}" if view.health_port else "none"
    addresses = (
        f"  {'HTTPS' if settings.tls_cert else 'HTTP'} {format_address(settings.client_addr, port)} · "
        f"health {health} · cluster {format_address(settings.bind_addr, view.bind_port)}"
    )
    lines = [
        "",
        f"Sprawl {view.version}, node {view.node_id}, start {start_of(view.boot_counter)}",
        addresses,
        f"  data {view.disk_path} · {tiers_line(view)}",
    ]
    if not (settings.tls_cert or settings.auth_file):
        lines.append(f"  {_cluster_hint(view, _ctl_command(view))}")
    for warning in warnings:
        lines += ["", f"WARNING: {warning}"]
    first, *others = _example_commands(view)
    return [
        *lines,
        "",
        f"Ready. Console: {_http_url(view)}/console/",
        f"Try: {first}",
        *(f"     {command}" for command in others),
    ]


def ready_line(view: LiveView) -> str:
    """Return the last log line of the startup, which replaces the banner outside a terminal."""
    return f"ready: the console is at {_http_url(view)}/console/; try: {_example_commands(view)[0]}"


def _example_commands(view: LiveView) -> list[str]:
    settings, ctl = view.settings, _ctl_command(view)
    if settings.tls_cert or settings.auth_file:
        options = " --ca-file CA_FILE" if settings.tls_cert else ""
        token = "SPRAWL_TOKEN=… " if settings.auth_file else ""
        return [f"{token}{ctl}{options} cluster"]
    commands = [f"{ctl} pub news hello", f"{ctl} sub news --from earliest -e"]
    return commands if settings.auto_create_topics else [f"{ctl} topic create news", *commands]


def _ctl_command(view: LiveView) -> str:
    # Always name the URL, because a saved context may select another cluster.
    return f"{_command_path('sprawlctl')} -n {shlex.quote(_http_url(view))}"


def _http_url(view: LiveView) -> str:
    settings = view.settings
    scheme = "https" if settings.tls_cert else "http"
    return f"{scheme}://{_host(settings.http_addr)}:{settings.http_port or view.http_port}"


def tiers_line(view: LiveView) -> str:
    """Describe the enabled storage tiers and the durability they provide."""
    memory = f"{view.settings.memory_max_size / MIB:g} MiB"
    medium = "in a file system in memory" if is_in_memory(view.settings) else "on disk"
    if view.settings.has_cloud:
        place = object_store(view.settings)
        return (
            f"tiers memory ({memory}), disk and cloud ({place.bucket} at {place.url}): messages "
            f"are acknowledged once they are {medium}"
        )
    if view.settings.has_disk:
        return f"tiers memory ({memory}) and disk: messages are acknowledged once they are {medium}"
    return f"tier memory: messages are held in memory only, bounded to {memory}"


def _cluster_hint(view: LiveView, ctl: str) -> str:
    """Return the cluster size or, for a standalone node, the command to start a second one."""
    count = max(len(view.cluster.members), view.settings.processes)
    if count > 1:
        return f"one of {count} nodes: {ctl} cluster shows them"
    used = {view.bind_port, view.http_port, view.health_port}
    used.update(listener.port for listener in view.kafka_listeners)
    used.add(view.settings.sqs_port)
    bind_port = _first_unused_port(view.bind_port + 1, used)
    # The port after this node's HTTP port is its default health port.
    http_port = _first_unused_port(view.http_port + 2, used | {bind_port})
    ports = f"-bindPort={bind_port} -httpPort={http_port}"
    seed = format_address(view.address, view.bind_port)
    return f"a second node: {_command_path('sprawl')} {ports} -seeds={seed}"


def _first_unused_port(start: int, used: set[int | None]) -> int:
    """Return the first port from ``start`` that is not in ``used``, wrapping after the last one."""
    ports = chain(range(start, _PORT_MAX + 1), range(_UNPRIVILEGED_PORT_MIN, start))
    return next(port for port in ports if port not in used)


def _host(address: str) -> str:
    if address in WILDCARDS:
        return "localhost"
    return f"[{address}]" if ":" in address else address


def _command_path(name: str) -> str:
    """Return ``name`` if it is on PATH, otherwise its shell-quoted path next to this program."""
    if shutil.which(name):
        return name
    sibling = Path(sys.argv[0]).with_name(name)
    return shlex.quote(str(sibling)) if sibling.exists() else name
