"""Large files are written and read whole, whether or not the file system allows direct I/O."""

import errno
import fcntl
import io
import os
import random

import pytest

from sprawl.cloud.store.direct_io import read_chunks, write_all
from sprawl.limits import MIB

SIZES = [0, 1, 2 * MIB - 1, 2 * MIB, 2 * MIB + 1, 5 * MIB + 17]


class RejectingFile(io.FileIO):
    """A file that accepts the flag but rejects every direct transfer after its first chunk."""

    def _check(self):
        if self.tell() and fcntl.fcntl(self, fcntl.F_GETFL) & getattr(os, "O_DIRECT", 0):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    def write(self, data):
        self._check()
        return super().write(data)

    def readinto(self, buffer):
        self._check()
        return super().readinto(buffer)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("open_file", [io.FileIO, RejectingFile])
def test_round_trip(tmp_path, open_file, size):
    path, data = tmp_path / "object", random.randbytes(size)
    with open_file(path, "x") as file:
        write_all(file, memoryview(data))
    assert path.read_bytes() == data
    with open_file(path) as file:
        assert b"".join(map(bytes, read_chunks(file))) == data


def test_other_errors_are_raised(tmp_path):
    class FullFile(io.FileIO):
        def write(self, data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with FullFile(tmp_path / "object", "x") as file, pytest.raises(OSError, match="No space"):
        write_all(file, memoryview(bytes(3 * MIB)))


def test_open_reads_do_not_share_a_buffer(tmp_path):
    contents = [random.randbytes(size) for size in (5 * MIB, 2 * MIB + 1)]
    for number, data in enumerate(contents):
        with io.FileIO(tmp_path / str(number), "x") as file:
            write_all(file, memoryview(data))
    with io.FileIO(tmp_path / "0") as first, io.FileIO(tmp_path / "1") as second:
        readers = [read_chunks(first), read_chunks(second)]
        chunks = [next(reader) for reader in readers]
        for data, chunk, reader in zip(contents, chunks, readers, strict=True):
            assert bytes(chunk) + b"".join(map(bytes, reader)) == data
