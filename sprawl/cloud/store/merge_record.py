"""The merge record, which tells a merge's inputs from its outputs while the bucket has both.

It has the key of a manifest but another format. The tools of releases without merging therefore
report it as corrupt, instead of restoring both sets. See docs/design/formats.md.
"""

from typing import NamedTuple

from sprawl.cloud.store.layout import (
    add_checksum,
    build_name,
    merge_record_key,
    object_day,
    strip_checksum,
)
from sprawl.errors import ObjectDamaged


class MergeRecord(NamedTuple):
    """The segment keys of the builds that a merge replaces, and of the build that replaces them."""

    inputs: list[str]
    outputs: list[str]

    @property
    def build(self) -> str:
        """The name of the output build."""
        return build_name(self.outputs[0])

    @property
    def input_builds(self) -> set[str]:
        """The builds that readers ignore once the output has its topics object."""
        return set(map(build_name, self.inputs))

    @property
    def key(self) -> str:
        """The record's object key."""
        return merge_record_key(object_day(self.outputs[0]), self.build)

    def encode(self) -> bytes:
        """Return the contents of the object."""
        return add_checksum("".join(f"{key}\n" for key in self.inputs + self.outputs).encode())


def decode_merge_record(key: str, data: bytes) -> MergeRecord:
    """Parse the merge record at ``key``. Raises ObjectDamaged if it is corrupt."""
    if (body := strip_checksum(data)) is None:
        raise ObjectDamaged(f"the merge record {key} is corrupt: checksum mismatch")
    record = MergeRecord([], [])
    for segment in body.decode(errors="replace").split():
        (record.outputs if build_name(segment) in key else record.inputs).append(segment)
    if not record.outputs or record.key != key:
        raise ObjectDamaged(f"the merge record {key} describes another merge")
    return record
