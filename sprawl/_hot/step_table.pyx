# cython: language_level=3, freethreading_compatible=True, auto_pickle=False
"""The step logs that a subscription's owner has in memory, and the records that it appends for them.

Each record has some entries of one job, and the offset of that job's previous record. The job index
finds the newest. ``sprawl.broker.steps.store`` does everything that waits.

Most requests are for a new job, which has no record to find. A search is unnecessary if the job was
published after this table was created, and no log with its offset or a higher one has been evicted.
"""

include "../util/step_log.py"

from collections import OrderedDict

import orjson
from msgspec import msgpack

from sprawl._native import encode_batch
from sprawl.errors import SprawlError, Unavailable, error_for
from sprawl.limits import KIB, MIB, STEPS_CACHE_BYTES

FIRST_HEADER = "first"

# The simulation lowers these two.
_RECORD_BYTES = MIB
# A chain is rewritten once it has this many records, if reading them costs more than rewriting.
_CHAIN_RECORDS_MIN = 128

cdef Py_ssize_t READ_COST_BYTES = 4 * KIB
cdef Py_ssize_t MEMORY_BYTES_EMPTY = 2_000, MEMORY_BYTES_PER_ENTRY = 400
cdef bytes IDEMPOTENCY_KEY_HEADER = b"\x02", JOB_ID_HEADER = b"sprawl-job-id"
cdef tuple FIRST = (FIRST_HEADER.encode(), b"1")
cdef object encode_record = msgpack.Encoder().encode


cdef class Chain:
    cdef public object first_offset, last_offset
    cdef public Py_ssize_t records_count


class StoredLog(StepLog):
    def __init__(self, str job_id):
        StepLog.__init__(self)
        self.job_id, self.chain = job_id, Chain()
        self.changed_ms = self.mark = self.users_count = self.cached_bytes = 0
        self.cancellations_count = 0
        self.is_valid, self.loss = True, ""
        self.partition, _, offset = job_id.rpartition("-")
        self.offset = int(offset) if offset.isdecimal() else -1

    def require_intact(self):
        if self.loss:
            detail = f"the steps of job {self.job_id} are lost: {self.loss}; publish the job again"
            raise error_for("message_expired", detail)


cdef class LogCache:
    cdef object tables
    cdef Py_ssize_t size_bytes

    def __cinit__(self):
        self.tables = OrderedDict()

    cdef int add(self, log, StepTable table) except -1:
        cdef Py_ssize_t size = MEMORY_BYTES_EMPTY + log.size_bytes + len(log.entries) * MEMORY_BYTES_PER_ENTRY
        self.tables[log], log.cached_bytes = table, size
        self.size_bytes += size
        # A job that alone exceeds the limit must not be read again for each step.
        while self.size_bytes - size > STEPS_CACHE_BYTES:
            oldest, table = self.tables.popitem(last=False)
            self.size_bytes -= oldest.cached_bytes
            table.drop(oldest)

    cdef int take(self, log) except -1:
        if self.tables.pop(log, None) is not None:
            self.size_bytes -= log.cached_bytes


cdef class StepTable:
    cdef readonly dict logs
    cdef readonly set loading, searched_topics
    cdef public bint was_empty
    cdef public long long purge_offset
    cdef public object unsettled_mark
    cdef object engine, create_topic
    cdef LogCache cache
    cdef str topic, key_prefix
    cdef long long keys_count
    # By partition: its end at some time since this table was created, and the end of its evicted jobs.
    cdef dict ends, evicted_ends

    def __cinit__(self, engine, LogCache cache not None, str topic, str key_prefix, create_topic):
        self.engine, self.cache, self.create_topic = engine, cache, create_topic
        self.topic, self.key_prefix, self.logs = topic, key_prefix, {}
        self.loading, self.searched_topics, self.ends, self.evicted_ends = set(), set(), {}, {}

    def set_end(self, str partition, offset):
        self.ends.setdefault(partition, offset)

    cdef bint is_new(self, log) except -1:
        if (end := 0 if self.was_empty else self.ends.get(log.partition)) is None:
            self.searched_topics.add(log.partition.partition("-")[0])
            return False
        return log.offset >= max(end, self.evicted_ends.get(log.partition, 0))

    cpdef object hold(self, str job_id, list held):
        if (log := self.logs.get(job_id)) is not None:
            self.cache.take(log)
        elif job_id not in self.loading and self.is_new(log := StoredLog(job_id)):
            self.logs[job_id] = log
        else:
            return None
        log.users_count += 1
        held.append(log)
        return log

    def hold_all(self, list job_ids, list held):
        logs, missing = [], []
        for job_id in job_ids:
            logs.append(log := None if job_id is None else self.hold(job_id, held))
            if log is None:
                missing.append(len(logs) - 1)
        return logs, missing

    def release(self, list held):
        for log in held:
            log.users_count -= 1
            if log.mark and not log.users_count:
                self.unsettled_mark = None
            if log.is_valid and not log.users_count:
                self.cache.add(log, self)

    def forget(self, log):
        if log.is_valid:
            log.is_valid, self.unsettled_mark = False, None
            self.cache.take(log)
            self.drop(log)

    cdef int drop(self, log) except -1:
        del self.logs[log.job_id]
        if log.last_sequence or log.attempt_id:
            self.evicted_ends[log.partition] = max(self.evicted_ends.get(log.partition, 0), log.offset + 1)

    cpdef append(self, log, long long now_ns):
        cdef list parts = split_entries(log.unwritten)
        log.changed_ms = now_ns // 1_000_000
        log.unwritten.clear()
        try:
            for part in parts:
                self.append_record(log, log.chain, part, now_ns, part is parts[-1])
        except SprawlError:
            self.forget(log)
            raise
        log.mark = self.engine.mark()

    cpdef append_record(self, log, Chain chain, list entries, long long now_ns, bint is_last):
        if not log.is_valid:
            raise changed_error()
        if self.create_topic is not None:
            self.create_topic()
            self.create_topic = None
        # These are the fields of `StepRecord`.
        value = encode_record(
            (chain.first_offset, chain.last_offset, log.changed_ms, log.attempt_id, log.request_number, entries)
        )
        self.keys_count += 1
        # The key index lists the ids of a job only in batches that have an idempotency key.
        headers = [(IDEMPOTENCY_KEY_HEADER, f"{self.key_prefix}{self.keys_count}".encode())]
        if chain.first_offset is None:
            headers.append(FIRST)
        if is_last:
            # A search does not find the earlier parts, so a crash between them loses all or none.
            headers.append((JOB_ID_HEADER, f"{self.topic}/{log.job_id}".encode()))
        batch = encode_batch([(log.job_id.encode(), value, headers, now_ns // 1_000_000)], is_extended=True)
        receipt = orjson.loads(self.engine.publish_record(self.topic, batch, now_ns)[0])
        if "code" in receipt:
            raise error_for(receipt["code"], f"cannot store the job's steps: {receipt['detail']}")
        chain.last_offset = receipt["offset"]
        chain.records_count += 1
        if chain.first_offset is None:
            chain.first_offset = chain.last_offset

    cpdef bint is_condemned(self, log) except -1:
        first_offset = (<Chain?>log.chain).first_offset
        return first_offset is not None and first_offset < self.purge_offset

    def select_rewrites(self, logs):
        return [log for log in logs if is_long(log) or self.is_condemned(log)]


cpdef bint is_long(log) except -1:
    cdef Py_ssize_t records_count = (<Chain?>log.chain).records_count
    return records_count >= _CHAIN_RECORDS_MIN and records_count >= log.size_bytes // READ_COST_BYTES


def pending_marks(logs):
    marks = {}
    for log in logs:
        if not log.is_valid:
            raise changed_error()
        marks[log] = log.mark
    return marks


def clear_marks(dict marks):
    for log, mark in marks.items():
        if log.mark == mark:
            log.mark = 0


cpdef list split_entries(list entries):
    cdef list parts = [[]]
    cdef Py_ssize_t size = 0
    for entry in entries:
        if size >= _RECORD_BYTES:
            parts.append([])
            size = 0
        parts[-1].append(entry)
        size += entry_bytes(entry) + 32
    return parts


cdef object changed_error():
    detail = "an earlier write of steps has failed; retry the request"
    return Unavailable(detail, code="no_leader", retry_after_s=1)
