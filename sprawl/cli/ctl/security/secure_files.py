"""Write and renew the certificates, secrets and settings of a secured cluster."""

import os
import re
import secrets
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from sprawl.errors import Conflict, InvalidRequest, NotFound
from sprawl.security.auth_file import create_token, replace_private
from sprawl.security.authority import KeyPair, create_authority, issue, reissue
from sprawl.security.principal import Principal
from sprawl.settings import TABLE, Settings, load, parse_flags
from sprawl.settings.kinds import Value
from sprawl.util.pem import read_pem

_LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")
_REMOVED_FOLDER: Final = "removed"
_URL_LINE: Final = re.compile(r"""^export SPRAWL_URL=(['"]?)([^\s'"$]+)\1""", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The name and addresses of one node. Its health port follows its HTTP port."""

    name: str
    host: str
    http_port: int
    bind_port: int

    @property
    def is_loopback(self) -> bool:
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def url(self) -> str:
        return f"https://{self.address(self.http_port)}"

    def address(self, port: int) -> str:
        """Return ``host:port``."""
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"


@dataclass(frozen=True, slots=True)
class Layout:
    """Where a node finds its files on its host.

    The shared files are in ``root``. If ``is_flat``, so are the node's own files, and its settings
    name no data directory. Otherwise its files and data are in a subdirectory with its name.
    """

    root: Path
    is_flat: bool

    def check(self, nodes: Sequence[NodePlan]) -> None:
        """Raise InvalidRequest if two nodes would use the same files."""
        hosts = [node.host for node in nodes]
        if self.is_flat and (shared := [host for host in hosts if hosts.count(host) > 1]):
            raise InvalidRequest(
                f"two nodes on {shared[0]} cannot share {self.root}; give each its own host"
            )


def plan_nodes(hosts: Sequence[str], http_port: int, bind_port: int) -> list[NodePlan]:
    """Plan one node per entry of ``hosts``. Nodes that share a host get successive ports."""
    hosts = [_node_host(host) for host in hosts]
    nodes = []
    for index, host in enumerate(hosts):
        shift = hosts[:index].count(host)
        nodes.append(NodePlan(f"node{index + 1}", host, http_port + 2 * shift, bind_port + shift))
    _check_addresses(nodes)
    return nodes


def _node_host(host: str) -> str:
    return "127.0.0.1" if host == "localhost" else host


def _check_addresses(nodes: Sequence[NodePlan]) -> None:
    ports = [(n.host, port) for n in nodes for port in (n.http_port, n.http_port + 1, n.bind_port)]
    if len(set(ports)) < len(ports) or any(port > 65_535 for _, port in ports):
        raise InvalidRequest(
            "the nodes' ports overlap or exceed 65535; change --http-port or --bind-port"
        )
    if len({node.is_loopback for node in nodes}) > 1:
        raise InvalidRequest("the cluster would mix loopback with hosts that could not reach it")


def write_cluster(
    folder: Path, nodes: Sequence[NodePlan], names: Sequence[str], days: int, layout: Layout
) -> None:
    """Fill an empty or absent directory. On failure, leave it empty. Raises OSError."""
    layout.check(nodes)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise Conflict(
            f"{folder} is not empty, and secrets are never overwritten; choose another directory"
        )
    files = _cluster_files(folder, nodes, names, days, layout)
    # If two commands race, only one creates this file.
    _create_file(folder / "cluster.secret", secrets.token_hex(32) + "\n")
    try:
        token = create_token(folder / "auth.conf", Principal(name="admin", admin=True))
        for name, text in (files | {"admin.token": token + "\n"}).items():
            _create_file(folder / name, text)
    except BaseException:
        for node in nodes:
            shutil.rmtree(folder / node.name, ignore_errors=True)
        for name in (*files, "auth.conf", "admin.token", "cluster.secret"):
            (folder / name).unlink(missing_ok=True)
        raise


def add_node(
    folder: Path, host: str, http_port: int | None, bind_port: int | None, days: int
) -> NodePlan:
    """Write the next node's directory, and add it to all certificates and admin.env.

    Raises OSError.
    """
    settings = list(_read_node_settings(folder).values())
    nodes = [_plan_of(one) for one in settings]
    number = max(_node_numbers(folder) + _node_numbers(folder / _REMOVED_FOLDER)) + 1
    first, host = settings[0], _node_host(host)
    colocated = [node for node in nodes if node.host == host]
    node = NodePlan(
        f"node{number}",
        host,
        http_port or max((n.http_port + 2 for n in colocated), default=first.http_port),
        bind_port or max((n.bind_port + 1 for n in colocated), default=first.bind_port),
    )
    root = Path(first.cluster_secret_file).parent
    layout = Layout(root, is_flat=root == Path(first.cluster_tls_dir))
    layout.check([*nodes, node])
    _check_addresses([*nodes, node])

    authority, renewed = _reissue_all(folder, days, [host])
    hosts = [name for pair in renewed.values() for name in pair.hosts]
    pair = issue(authority, node.name, hosts, datetime.now(UTC), days)
    # If two commands race, only one creates this directory.
    (folder / node.name).mkdir(mode=0o700)
    try:
        # The node is not its own seed, so it can never bootstrap a second cluster.
        files = _node_files(node, authority, pair, nodes, layout)
        for name, text in files.items():
            _create_file(folder / name, text)
        _replace_certificates(renewed)
        _update_admin_urls(folder, nodes, [*nodes, node])
    except BaseException:
        shutil.rmtree(folder / node.name, ignore_errors=True)
        raise
    return node


def remove_node(folder: Path, name: str) -> Path:
    """Remove a node from admin.env, archive its directory and return the new path.

    The directory is not deleted, because it may contain the node's data. Raises OSError.
    """
    nodes = {key: _plan_of(one) for key, one in _read_node_settings(folder).items()}
    if name not in nodes:
        raise NotFound(f"{folder} has no node {name!r}; its nodes are {', '.join(nodes)}")
    remaining = [node for key, node in nodes.items() if key != name]
    if not remaining:
        raise Conflict(f"{name} is the only node in {folder}; add its replacement first")
    archive = folder / _REMOVED_FOLDER
    archive.mkdir(mode=0o700, exist_ok=True)
    _update_admin_urls(folder, list(nodes.values()), remaining)
    return (folder / name).rename(archive / name)


def _node_numbers(folder: Path) -> list[int]:
    matches = (re.fullmatch(r"node([0-9]+)", path.name) for path in folder.glob("node*"))
    return sorted(int(match[1]) for match in matches if match)


def _read_node_settings(folder: Path) -> dict[str, Settings]:
    """Return each node's settings by directory name. Raises NotFound if there are no nodes."""
    names = [f"node{number}" for number in _node_numbers(folder)]
    if not names:
        raise NotFound(f"{folder} has no nodes; create them with sprawlctl secure init")
    return {
        name: load(parse_flags([f"-settings={folder}/{name}/sprawl.toml"]), {}).settings
        for name in names
    }


def _plan_of(settings: Settings) -> NodePlan:
    return NodePlan(
        settings.node_id, settings.advertise_addr, settings.http_port, settings.bind_port
    )


def _update_admin_urls(folder: Path, before: Sequence[NodePlan], after: Sequence[NodePlan]) -> None:
    """Replace the nodes' URLs in admin.env. Other URLs, such as a load balancer's, are kept."""
    path, old = folder / "admin.env", {node.url for node in before}

    def replace_urls(line: re.Match[str]) -> str:
        listed = line[2].split(",")
        if old.isdisjoint(listed):
            return line[0]
        urls = [url for url in listed if url not in old] + [node.url for node in after]
        return f"export SPRAWL_URL={shlex.quote(','.join(dict.fromkeys(urls)))}"

    if path.exists():
        text = os.fsdecode(path.read_bytes())
        replace_private(path, os.fsencode(_URL_LINE.sub(replace_urls, text)))


def renew_certificates(folder: Path, days: int) -> list[Path]:
    """Reissue each node's certificate with its existing key and return the paths. Raises OSError."""
    _, renewed = _reissue_all(folder, days)
    # The whole folder is usually copied to the hosts next, so its settings must be valid.
    _read_node_settings(folder)
    _replace_certificates(renewed)
    return list(renewed)


def _reissue_all(
    folder: Path, days: int, added_hosts: Sequence[str] = ()
) -> tuple[KeyPair, dict[Path, KeyPair]]:
    """Return the CA and a new certificate for each node, without writing them."""
    paths = sorted(folder.glob("*/tls.crt"))
    if not paths:
        raise NotFound(f"{folder} has no node certificates; create them with sprawlctl secure init")
    renewed, path, now = {}, folder / "ca.crt", datetime.now(UTC)
    try:
        authority = _read_pair(path)
        for path in paths:
            renewed[path] = reissue(authority, _read_pair(path), now, days, added_hosts)
    except ValueError as error:
        raise InvalidRequest(f"cannot use {path}: {error}") from None
    return authority, renewed


def _replace_certificates(renewed: Mapping[Path, KeyPair]) -> None:
    for path, pair in renewed.items():
        replace_private(path, pair.certificate_pem.encode())
        path.chmod(0o644)


def _read_pair(path: Path) -> KeyPair:
    key = read_pem(str(path.with_suffix(".key")), "PRIVATE KEY")
    return KeyPair.from_pem(read_pem(str(path), "CERTIFICATE"), key)


def _cluster_files(
    folder: Path, nodes: Sequence[NodePlan], names: Sequence[str], days: int, layout: Layout
) -> dict[str, str]:
    now = datetime.now(UTC)
    authority = create_authority(f"Sprawl CA {secrets.token_hex(4)}", now)
    urls = ",".join(node.url for node in nodes)
    files = {
        "ca.crt": authority.certificate_pem,
        "ca.key": authority.key_pem,
        "admin.env": (
            f"export SPRAWL_URL={shlex.quote(urls)}\n"
            f"export SPRAWL_CA_FILE={shlex.quote(str(folder / 'ca.crt'))}\n"
            f'export SPRAWL_TOKEN="$(cat {shlex.quote(str(folder / "admin.token"))})"\n'
        ),
    }
    # Every certificate has every name, so a client can verify a leader that it reaches by address.
    hosts = [*(node.host for node in nodes), *names, *_LOOPBACK_NAMES]
    for node in nodes:
        pair = issue(authority, node.name, hosts, now, days)
        seeds = nodes if len(nodes) > 1 else ()
        files |= _node_files(node, authority, pair, seeds, layout)
    return files


def _node_files(
    node: NodePlan,
    authority: KeyPair,
    pair: KeyPair,
    seeds: Sequence[NodePlan],
    layout: Layout,
) -> dict[str, str]:
    return {
        f"{node.name}/ca.crt": authority.certificate_pem,
        f"{node.name}/tls.crt": pair.certificate_pem,
        f"{node.name}/tls.key": pair.key_pem,
        f"{node.name}/sprawl.toml": _node_settings(node, seeds, layout),
    }


def _node_settings(node: NodePlan, seeds: Sequence[NodePlan], layout: Layout) -> str:
    own = layout.root if layout.is_flat else layout.root / node.name
    wildcard = "::" if ":" in node.host else "0.0.0.0"
    values: dict[str, Value] = {
        "node_id": node.name,
        "http_addr": node.host if node.is_loopback else wildcard,
        "http_port": node.http_port,
        "health_port": node.http_port + 1,
        "bind_addr": node.host if node.is_loopback else wildcard,
        "bind_port": node.bind_port,
        "advertise_addr": node.host,
        "seeds": tuple(seed.address(seed.bind_port) for seed in seeds),
        "disk_storage_path": str(own / "data"),
        "tls_cert": str(own / "tls.crt"),
        "tls_key": str(own / "tls.key"),
        "auth_file": str(layout.root / "auth.conf"),
        "cluster_secret_file": str(layout.root / "cluster.secret"),
        "cluster_tls_dir": str(own),
    }
    if node in seeds:
        values["bootstrap_expect"] = len(seeds)
    if layout.is_flat:
        del values["disk_storage_path"]
    return "".join(
        f"{TABLE[name].key} = {TABLE[name].show(value)}\n" for name, value in values.items()
    )


def _create_file(path: Path, text: str) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    mode = 0o644 if path.suffix in {".crt", ".toml"} else 0o600
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(text.encode())
