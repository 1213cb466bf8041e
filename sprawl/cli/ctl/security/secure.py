"""``sprawlctl secure``: create and maintain the files of a secured cluster."""

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import click

from sprawl.cli.ctl.common.packages import require_cryptography
from sprawl.util.text import clean_path, clean_value

_PORT_RANGE: Final = click.IntRange(1, 65_535)
_HOST_NAME: Final = re.compile(r"([a-z0-9_-]{1,63}\.)*(?![0-9]+$)[a-z0-9_-]{1,63}")

_directory_argument: Final = click.argument(
    "directory",
    default="sprawl-cluster",
    callback=lambda _context, _parameter, text: Path(clean_path(text)).absolute(),
)
_days_option: Final = click.option(
    "--days",
    type=click.IntRange(1, 3_650),
    default=365,
    show_default=True,
    help="Validity of the node certificates.",
)


def _parse_hosts(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> list[str]:
    return [
        _parse_host(item) for value in values for item in re.findall(r"[^,\s]+", clean_value(value))
    ]


def _parse_host(text: str) -> str:
    host = text.lower().strip("[]").removesuffix(".")
    if _HOST_NAME.fullmatch(host):
        return host
    try:
        address = ip_address(host)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not an ASCII host name or an IP address (omit the scheme and port)"
        ) from None
    if address.is_unspecified or address.is_multicast:
        raise click.BadParameter(f"{text!r} is not an address that clients can connect to")
    return str(address)


def _parse_config_dir(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> Path | None:
    if not (text := clean_value(text or "")):
        return None
    if not (text.startswith("/") and text.isprintable()):
        raise click.BadParameter(f"{text!r} is not an absolute path")
    return Path(text)


@contextmanager
def _file_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise click.ClickException(
            f"cannot write {error.filename or directory}: {error.strerror}"
        ) from None


@click.group()
def secure() -> None:
    """Set up TLS and authentication for a cluster."""


@secure.command()
@_directory_argument
@click.option(
    "--hosts",
    "--host",
    multiple=True,
    callback=_parse_hosts,
    help="Host name or address of each node, comma-separated.  [default: three local nodes]",
)
@click.option(
    "--name",
    "names",
    multiple=True,
    callback=_parse_hosts,
    help="Another name for the certificates, such as a load balancer's. Repeatable.",
)
@click.option(
    "--http-port", type=_PORT_RANGE, default=8080, show_default=True, help="First HTTPS port."
)
@click.option(
    "--bind-port", type=_PORT_RANGE, default=7946, show_default=True, help="First peer port."
)
@click.option(
    "--config-dir",
    metavar="PATH",
    callback=_parse_config_dir,
    help="Directory that will hold a node's files on its host, such as /etc/sprawl.",
)
@_days_option
def init(
    directory: Path,
    hosts: list[str],
    names: list[str],
    http_port: int,
    bind_port: int,
    config_dir: Path | None,
    days: int,
) -> None:
    """Write a CA, certificates, secrets and node settings.

    DIRECTORY (default: sprawl-cluster) must be empty or absent. Prints the commands that start and
    use the cluster.
    """
    # Imported late, because the cryptography package is slow to load.
    require_cryptography()
    from sprawl.cli.ctl.security.secure_files import Layout, plan_nodes, write_cluster

    if not str(directory).isprintable():
        raise click.UsageError(f"directory {str(directory)!r} contains a non-printable character")
    nodes = plan_nodes(hosts or ["localhost"] * 3, http_port, bind_port)
    layout = Layout(config_dir or directory, is_flat=config_dir is not None)
    with _file_errors(directory):
        write_cluster(directory, nodes, names, days, layout)

    def path(name: str) -> str:
        return shlex.quote(str(directory / name))

    print(f"Wrote {directory}. Keep ca.key and admin.token private; nodes need neither.\n")
    if config_dir:
        print(f"Copy auth.conf, cluster.secret and the node's files to {config_dir} on each host.")
    elif not nodes[0].is_loopback:
        print(
            "Copy auth.conf, cluster.secret and the node's directory to the same path on each host."
        )
    print("Start the nodes:")
    for node in nodes:
        ending = "&" if node.is_loopback else f" # on {node.host}"
        settings = (config_dir or directory / node.name) / "sprawl.toml"
        print(f"  sprawl -settings={shlex.quote(str(settings))} {ending}")
    print("\nUse the cluster as its administrator:")
    print(f"  . {path('admin.env')}")
    print("  sprawlctl cluster")
    print("\nCreate a token for an application:")
    print("  sprawlctl token create app --publish 'app.>' --read 'app.>'")
    print(f"\nRenew the certificates within {days} days:")
    print(f"  sprawlctl secure renew {path('')}")


@secure.command("add-node")
@_directory_argument
@click.option(
    "--host",
    required=True,
    callback=lambda _context, _parameter, text: _parse_host(clean_value(text)),
    help="Host name or address of the new node.",
)
@click.option("--http-port", type=_PORT_RANGE, help="HTTPS port.  [default: as in secure init]")
@click.option("--bind-port", type=_PORT_RANGE, help="Peer port.  [default: as in secure init]")
@_days_option
def add_node(
    directory: Path, host: str, http_port: int | None, bind_port: int | None, days: int
) -> None:
    """Issue the certificate and settings of another node.

    DIRECTORY is the one that `secure init` wrote, including ca.key. The other nodes' certificates
    are renewed too, because each lists every host, and the node's URL is added to admin.env.
    """
    require_cryptography()
    from sprawl.cli.ctl.security import secure_files

    with _file_errors(directory):
        node = secure_files.add_node(directory, host, http_port, bind_port, days)
    print(f"Wrote {directory / node.name} for {node.url}.")
    if not node.is_loopback:
        print("Copy it to that host, and each renewed tls.crt to its node.")
    print(f"Once it runs, reload the URLs: . {shlex.quote(str(directory / 'admin.env'))}")


@secure.command("remove-node")
@_directory_argument
@click.option("--node-id", required=True, help="The node to remove, such as node3.")
def remove_node(directory: Path, node_id: str) -> None:
    """Archive the files of a node that has left the cluster.

    Run it after `cluster remove`. It removes the node's URL from admin.env, and moves its directory
    to DIRECTORY/removed. The node's certificate is not revoked.
    """
    require_cryptography()
    from sprawl.cli.ctl.security import secure_files

    with _file_errors(directory):
        path = secure_files.remove_node(directory, clean_value(node_id))
    print(f"Moved the node's files to {path}. Remove it from your Prometheus targets.")
    print(f"Reload the URLs: . {shlex.quote(str(directory / 'admin.env'))}")


@secure.command()
@_directory_argument
@_days_option
def renew(directory: Path, days: int) -> None:
    """Reissue the node certificates in DIRECTORY.

    Keys and names stay the same. A node loads its new tls.crt without a restart.
    """
    require_cryptography()
    from sprawl.cli.ctl.security.secure_files import renew_certificates

    with _file_errors(directory):
        paths = renew_certificates(directory, days)
    for path in paths:
        print(f"Renewed {path}")
