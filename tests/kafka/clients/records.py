"""The line format of the client drivers.

A record is its timestamp, key, value and alternating header names and values, separated by tabs.
``NULL`` stands for null. A consumed record is preceded by its partition and offset.
"""

from typing import NamedTuple


class Record(NamedTuple):
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...] = ()

    def encode(self) -> bytes:
        fields = [b"%d" % self.timestamp_ms, self.key, self.value]
        for name, value in self.headers:
            fields += [name.encode(), value]
        return b"\t".join(b"NULL" if field is None else field for field in fields) + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> Record:
        fields = line.removesuffix(b"\n").split(b"\t")
        timestamp, key, value, *rest = (None if field == b"NULL" else field for field in fields)
        headers = zip(map(bytes.decode, rest[::2]), rest[1::2], strict=True)
        return cls(int(timestamp), key, value, tuple(headers))


class Consumed(NamedTuple):
    partition: int
    offset: int
    record: Record

    def encode(self) -> bytes:
        return b"%d\t%d\t%s" % (self.partition, self.offset, self.record.encode())

    @classmethod
    def decode(cls, line: bytes) -> Consumed:
        partition, offset, record = line.split(b"\t", 2)
        return cls(int(partition), int(offset), Record.decode(record))
