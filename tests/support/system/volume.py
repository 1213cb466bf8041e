"""A loop-mounted filesystem that can simulate power failure. Requires root.

``cut_power`` keeps only what has already reached the device and flushes nothing, not even the
filesystem journal. ``close`` always releases the mount and the loop device.
"""

import fcntl
import os
import struct
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.support.system.command import run

# FS_IOC_SHUTDOWN in "no log flush" mode behaves like a power failure.
_GOING_DOWN: Final = 0x8004587D
_NO_LOG_FLUSH: Final = 2
# FIFREEZE blocks all writes, including to shared mappings, until FITHAW.
_FREEZE: Final = 0xC0045877
_THAW: Final = 0xC0045878
# The kernel's per-device write limit in bytes per second. 0 means unlimited.
_WRITE_RATE: Final = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device")
_MAKE: Final = {"ext4": ["mkfs.ext4", "-q", "-F"], "xfs": ["mkfs.xfs", "-q", "-f"]}
# An image this large has room for a journal of either filesystem.
BYTES_MIN: Final = {"ext4": 8 << 20, "xfs": 300 << 20}


class Volume:
    """An image mounted at ``path``. Use it as a context manager."""

    def __init__(self, folder: Path, size_bytes: int, filesystem: str = "ext4") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.image: Final = folder / "image"
        self.path: Final = folder / "mount"
        self.path.mkdir()
        with self.image.open("wb") as image:
            image.truncate(size_bytes)
        run(*_MAKE[filesystem], str(self.image))
        self.device: Final = run("losetup", "--find", "--show", str(self.image)).strip()
        self._is_mounted = False
        try:
            self.mount()
        except BaseException:
            self.close()
            raise

    def mount(self) -> None:
        """Mount the image, replaying the filesystem journal."""
        run("mount", self.device, str(self.path))
        self._is_mounted = True

    def unmount(self) -> None:
        """Unmount the image. No file on it may be open."""
        run("umount", str(self.path))
        self._is_mounted = False

    def cut_power(self) -> None:
        """Stop all writes to the device and discard unsynced data."""
        self._control(_GOING_DOWN, struct.pack("I", _NO_LOG_FLUSH))

    def freeze(self) -> None:
        """Flush pending data, then block further writes without failing them."""
        self._control(_FREEZE, bytes(4))

    def thaw(self) -> None:
        """Unblock writes."""
        self._control(_THAW, bytes(4))

    def limit_writes(self, bytes_a_second: int) -> None:
        """Limit the device's write rate. 0 removes the limit."""
        number = Path(self.device).stat().st_rdev
        device = f"{os.major(number)}:{os.minor(number)}"
        _WRITE_RATE.write_text(f"{device} {bytes_a_second}\n", encoding="ascii")

    def free_bytes(self) -> int:
        """Return the free space available to root."""
        found = os.statvfs(self.path)
        return found.f_bfree * found.f_frsize

    def close(self) -> None:
        """Unmount and release the loop device. Idempotent."""
        if self._is_mounted:
            self.unmount()
        if self.image.exists():
            run("losetup", "--detach", self.device)
            self.image.unlink()

    def _control(self, what: int, argument: bytes) -> None:
        handle = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.ioctl(handle, what, argument)
        finally:
            os.close(handle)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
