# cython: language_level=3, freethreading_compatible=True, auto_pickle=False
"""The work that a commit of consumer offsets repeats for each partition.

``sprawl.delivery.groups.offsets`` owns the offsets and decodes their records, whose layout is in
docs/design/formats.md.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int32_t, int64_t, uint64_t
from libc.string cimport memcpy

from orjson import dumps
from xxhash import xxh3_128_digest

from sprawl.limits import OFFSET_METADATA_BYTES_MAX

cdef Py_ssize_t METADATA_BYTES_MAX = OFFSET_METADATA_BYTES_MAX
# A restore or a crash skips a multiple of this many offsets (`LOST_TAIL_OFFSETS` in the engine).
cdef int64_t LOST_TAIL_OFFSETS = 1 << 24
# The codes of `native/core/src/log/topics/record_kinds.rs`.
cdef char OFFSET = b"o", NEGATIVE_OFFSET = b"n", TOPIC_ID = b"i", METADATA = b"d", LEADER_EPOCH = b"x"

cdef enum:
    DIGEST_BYTES = 16
    # Three numbers of up to 20 characters, and a separator after each.
    NUMBERS_BYTES_MAX = 64


def offset_records(dict commits not None, stored):
    """Encode commits as records. The offset comes last among the records of its partition."""
    cdef list records = []
    cdef tuple place
    cdef bytes prefix = b"", digest
    cdef char text[NUMBERS_BYTES_MAX]
    cdef int size
    cdef int64_t offset, at_ns
    cdef int32_t leader_epoch
    group = topic = None
    for place, committed in commits.items():
        if place[0] is not group or place[1] is not topic:
            group, topic = place[0], place[1]
            prefix = dumps((group, topic))[:-1] + b","
        offset, at_ns, leader_epoch = committed.offset, committed.at_ns, committed.leader_epoch
        metadata = committed.metadata
        # The key has the hash of the JSON array [group, topic, partition].
        size = put_decimal(text, 0, place[2], b"]")
        digest = xxh3_128_digest(concatenate(prefix, text, size))
        if metadata:
            records.append((key_of(METADATA, digest), dumps((at_ns, metadata))))
        if leader_epoch != -1:
            records.append((key_of(LEADER_EPOCH, digest), with_time(<uint64_t>leader_epoch, 4, at_ns)))
        records.append((key_of(TOPIC_ID, digest), with_time(committed.topic_id, 8, at_ns)))
        # The value continues that array with the offset and the time.
        text[size - 1] = b","
        size = put_decimal(text, put_decimal(text, size, offset, b","), at_ns, b"]")
        records.append((key_of(offset_kind(offset), digest), concatenate(prefix, text, size)))
        previous = stored.get(place)
        if previous is None:
            continue
        # Delete the records of the previous commit that this one does not replace.
        if not metadata and previous.metadata:
            records.append((key_of(METADATA, digest), None))
        if leader_epoch == -1 and <int32_t>previous.leader_epoch != -1:
            records.append((key_of(LEADER_EPOCH, digest), None))
        if offset_kind(previous.offset) != offset_kind(offset):
            records.append((key_of(offset_kind(previous.offset), digest), None))
    return records


def replacements(stored, str group, list topics not None, at_ns, new_committed, list changes):
    """Return the commits of a request by place, or None unless each only replaces a stored offset."""
    cdef dict commits = {}
    cdef tuple row, rows
    cdef str metadata, previous_metadata
    cdef int64_t partitions_count
    cdef Py_ssize_t size
    for topic, (topic_id, partitions_count), rows in topics:
        for row in rows:
            place = group, topic, row[0]
            previous = stored.get(place)
            if previous is None or previous.topic_id != topic_id or place in commits:
                return None
            metadata, previous_metadata = row[-1] or "", previous.metadata
            size = size_of(metadata)
            if size != size_of(previous_metadata) or size > METADATA_BYTES_MAX:
                return None
            if <int64_t>row[0] >= partitions_count or is_jump(previous.offset, row[1]):
                return None
            leader_epoch = row[2] if len(row) == 4 else -1
            commits[place] = new_committed(row[1], at_ns, topic_id, metadata, leader_epoch)
            if changes is not None and previous.offset != row[1]:
                changes.append(f"{topic}:{<int64_t>row[0]}={<int64_t>row[1]}")
    return commits


cpdef bint is_jump(int64_t previous, int64_t offset) noexcept:
    """Return whether a commit advances far enough to have crossed a gap of lost offsets."""
    return 0 <= previous < offset and offset - previous >= LOST_TAIL_OFFSETS


cdef inline Py_ssize_t size_of(str text) except -1:
    return len(text.encode()) if text else 0


cdef inline char offset_kind(int64_t offset) noexcept:
    return NEGATIVE_OFFSET if offset < 0 else OFFSET


cdef bytes key_of(char kind, bytes digest):
    cdef char key[1 + DIGEST_BYTES]
    key[0] = kind
    memcpy(key + 1, PyBytes_AS_STRING(digest), DIGEST_BYTES)
    return PyBytes_FromStringAndSize(key, sizeof(key))


cdef bytes concatenate(bytes prefix, const char* data, int size):
    cdef bytes joined = PyBytes_FromStringAndSize(NULL, len(prefix) + size)
    memcpy(PyBytes_AS_STRING(joined), PyBytes_AS_STRING(prefix), len(prefix))
    memcpy(PyBytes_AS_STRING(joined) + len(prefix), data, size)
    return joined


cdef bytes with_time(uint64_t value, int width, int64_t at_ns):
    """Return ``width`` bytes of ``value`` and eight of the time, in big-endian order."""
    cdef char data[16]
    cdef int at
    for at in range(8):
        data[7 - at] = <char>(value >> (8 * at))
        data[15 - at] = <char>(at_ns >> (8 * at))
    return PyBytes_FromStringAndSize(data + 8 - width, width + 8)


cdef int put_decimal(char* text, int at, int64_t value, char separator) noexcept:
    """Write a number and a separator at ``at``, and return the position after them."""
    cdef char digits[20]
    cdef int first = sizeof(digits)
    cdef uint64_t rest = 0 - <uint64_t>value if value < 0 else <uint64_t>value
    while rest or first == sizeof(digits):
        first -= 1
        digits[first] = <char>(48 + rest % 10)
        rest //= 10
    if value < 0:
        first -= 1
        digits[first] = b"-"
    memcpy(text + at, digits + first, sizeof(digits) - first)
    at += sizeof(digits) - first
    text[at] = separator
    return at + 1
