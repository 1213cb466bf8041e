"""Containers that run systemd, as stand-ins for empty hosts.

A container has its own root directory, cgroup and namespaces. Its root user is an unprivileged user
of this machine, and it loads none of this machine's units. It shares four read-only directories:
``/usr``, the installation of the tests' Python, their packages as ``/mnt/packages``, and the
repository as ``/mnt/source``.
"""

import os
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from tests.support import needs
from tests.support.polling import until
from tests.support.programs.shell import ROOT
from tests.support.system.command import run
from tests.support.system.namespaces import Space

_FIRST_ID: Final = 1_000_000_000
_CLEAN_ENVIRONMENT: Final = ("env", "-i", "PATH=/opt/bin:/usr/sbin:/usr/bin", "HOME=/root")
_DIRECTORIES: Final = (
    "usr proc dev sys run root tmp var/tmp var/lib mnt/old mnt/source mnt/packages"
)
_FILES: Final = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\n",
    "etc/group": "root:x:0:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/login.defs": "USERGROUPS_ENAB yes\n",
    "etc/machine-id": "",
    "etc/systemd/system/service.d/log.conf": "[Service]\nStandardOutput=append:/var/log/%N.log\n",
    "var/log/systemd.log": "",
    **{f"etc/systemd/system/{name}.target": "[Unit]\n" for name in ("sysinit", "multi-user")},
}


@dataclass(frozen=True, slots=True)
class Container:
    """A running container. Its services log to ``var/log/NAME.log`` under ``root``."""

    root: Path
    systemd_pid: int

    @property
    def shell(self) -> list[str]:
        """The command prefix that runs a script as the container's root user."""
        # With --user, nsenter fails if systemd has exited and a host process has reused its PID.
        enter = ["nsenter", "--all", "--user", f"--target={self.systemd_pid}"]
        return [*enter, *_CLEAN_ENVIRONMENT, "sh", "-c"]

    def run(self, script: str) -> str:
        """Return the output of a script. Raise OSError if it fails."""
        return run(*self.shell, script)


@contextmanager
def boot(root: Path, space: Space, files: Mapping[str, str]) -> Iterator[Container]:
    """Run a container with additional ``files`` in the network namespace ``space``."""
    _create_root(root, {**_FILES, **files})
    with ExitStack() as stack:
        cgroup = Path(needs.own_cgroup(), f"{space.name}-{os.getpid()}")
        cgroup.mkdir()
        stack.callback(_remove_cgroup, cgroup)
        run("chown", "-hR", f"{_FIRST_ID}:{_FIRST_ID}", str(root), str(cgroup))
        command = [*_CLEAN_ENVIRONMENT, *space.command, "setpriv", "--pdeathsig=KILL"]
        command += ["unshare", "--mount", "--pid", "--kill-child"]
        command += ["sh", Path(__file__).with_name("container_init.sh")]
        command += [root, cgroup, str(_FIRST_ID), ROOT]
        command += [sysconfig.get_path("purelib"), sys.base_prefix]
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        stack.enter_context(process)
        assert process.stdout.readline(), "the container's mounts failed"
        (init,) = psutil.Process(process.pid).children()
        stack.callback(init.kill)  # This ends every process in its PID namespace.
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{init.pid}/{name}").write_text(f"0 {_FIRST_ID} 65536")
        process.stdin.write(b"\n")
        (systemd,) = until(init.children)
        socket = Path(f"/proc/{systemd.pid}/root/run/systemd/private")
        until(lambda: process.poll() is not None or socket.exists())
        assert process.poll() is None, (root / "var/log/systemd.log").read_text()
        yield Container(root, systemd.pid)


def _create_root(root: Path, files: Mapping[str, str]) -> None:
    for name in _DIRECTORIES.split():
        (root / name).mkdir(parents=True)
    (root / sys.base_prefix.lstrip("/")).mkdir(parents=True, exist_ok=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755 if text.startswith("#!") else 0o644)


def _remove_cgroup(cgroup: Path) -> None:
    until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
    for directory, _, _ in cgroup.walk(top_down=False):
        directory.rmdir()
