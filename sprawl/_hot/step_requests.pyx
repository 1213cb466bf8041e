# cython: language_level=3, freethreading_compatible=True, auto_pickle=False
"""The work that a ``:steps`` request repeats for each job. ``sprawl.broker.steps.service`` does the waiting."""

from libc.time cimport gmtime_r, strftime, time_t, tm

import re

from msgspec import UNSET, json
from msgspec.structs import astuple
from orjson import Fragment

from sprawl._hot.step_table import entry_bytes
from sprawl._native import topic_id_text
from sprawl.errors import InvalidRequest, SprawlError, TooLarge
from sprawl.limits import JOB_BATCH_ID_BYTES_MAX, MIB, RESULT_BYTES_MAX
from sprawl.util.step_entries import OUTPUT_KINDS, Entry, Wait

# The stored entries that one response replays, for all of its jobs.
cdef Py_ssize_t REPLAY_BYTES = 4 * MIB, BYTES_PER_ENTRY = 100
cdef dict REFERENCE_FIELDS = {"step": "job_batch", "wait": "signal", "received": "signal", "signal": "id"}
cdef object JOB_BATCH_ID = re.compile(rf"[A-Za-z0-9_.-]{{1,{JOB_BATCH_ID_BYTES_MAX}}}")
cdef object encode_json = json.encode


cdef class StepBatch:
    cdef readonly list ack_ids, leases, results, changed, cancelled
    cdef readonly set with_output
    cdef readonly dict suspensions
    cdef readonly bint has_written
    # For each job: its request, and the kind, name, value and reference of each write.
    cdef list jobs, writes
    cdef Py_ssize_t replay_bytes

    def __cinit__(self, list jobs not None):
        self.jobs, self.writes = jobs, [parse_writes(job, index) for index, job in enumerate(jobs)]
        self.ack_ids = [job.ack_id for job in jobs]
        self.leases = [(ack_id, None) for ack_id in self.ack_ids]

    def apply(
        self, table, list logs, list positions, list leases, str author, long long now_ns, bint needs_fence
    ):
        self.results, self.changed, self.cancelled = [], [], []
        self.with_output, self.suspensions, self.replay_bytes = set(), {}, REPLAY_BYTES
        for index, log in enumerate(logs):
            if (lease := leases[index]) == "ok" and log is not None:
                result = self.apply_one(table, index, log, positions[index], author, now_ns, needs_fence)
            else:
                result = new_result("stale" if lease in ("ok", "elsewhere") else lease)
                if lease == "cancelled" and log is not None:
                    self.cancelled.append(log)
            self.results.append(result)

    cdef dict apply_one(
        self, table, Py_ssize_t index, log, tuple position, str author, long long now_ns, bint needs_fence
    ):
        job, writes, result = self.jobs[index], <list>self.writes[index], new_result("ok")
        now_ms, given, after = now_ns // 1_000_000, job.wait, job.after
        if not (writes or given is not None or after is not None or log.has_open_output):
            self.changed.append(log)
            return describe_progress(result, log, position)
        attempt_id, copy_number = job.attempt_id or job.ack_id, copy_number_of(log, position)
        if is_new_attempt := attempt_id != log.attempt_id:
            log.begin_attempt(attempt_id, now_ms)
        try:
            log.require_intact()
            written = []
            for kind, name, value, reference in writes:
                signer = sign(reference, log.job_id, author) if reference and kind == "step" else ""
                written.append(Entry(kind, name, now_ms, value, reference, 0, job.attempt, copy_number, 0, signer))
            found = log.write(written, job.number)
            if given is not None:
                context = Entry("wait", "", now_ms, job.ack_id.encode(), "", 0, job.attempt, copy_number)
                wait = Wait(given.name, given.signal or "", given.timeout_s, given.poll_s)
                found.append(state := log.wait(wait, context))
                if state.kind == "wait":
                    result["result"] = "suspended"
        except SprawlError as error:
            result, found = new_rejection(error), []
        for entry in log.unwritten:
            if entry.kind in OUTPUT_KINDS:
                self.with_output.add(log.job_id)
        try:
            # A deposed owner could confirm a lease at another node, but cannot commit.
            if log.unwritten or (needs_fence and is_new_attempt and not log.loss):
                table.append(log, now_ns)
        except TooLarge as error:
            # The other jobs of the request must not fail with this one.
            return new_rejection(error)
        self.has_written |= bool(writes) or given is not None
        self.changed.append(log)
        describe_progress(result, log, position)
        if result["result"] == "suspended":
            left_s = (state.until_ms - now_ms) / 1000 if state.until_ms else wait.poll_s
            self.suspensions.setdefault(min(left_s, wait.poll_s), []).append(job.ack_id)
        if after is not None:
            found = self.add_replay(result, log, found, after)
        if found:
            result["entries"] = [describe_entry(log.with_value(entry)) for entry in found]
        return result

    cdef list add_replay(self, dict result, log, list found, after):
        """Merge `found` with the entries from `after` on, as far as the response has room."""
        later, end = [], after
        for entry in log.after(after):
            if entry.kind not in OUTPUT_KINDS:
                if self.replay_bytes <= 0:
                    result["sequence"], result["has_more"] = end, True
                    break
                self.replay_bytes -= entry_bytes(log.with_value(entry)) + BYTES_PER_ENTRY
                later.append(entry)
            end = entry.sequence
        before = [entry for entry in found if entry.sequence <= after]
        return before + later + [entry for entry in found if entry.sequence > end]


def job_ids_at(list positions, copies_id):
    job_ids, topic_id = [], None
    for position in positions:
        if position is None or position[0] == copies_id:
            job_ids.append(None)
            continue
        if position[0] != topic_id:
            text = topic_id_text(topic_id := position[0])
        job_ids.append(f"{text}-{position[1]}-{position[2]}")
    return job_ids


def readers_of(list logs):
    return [None if log is None else (log.attempt_id, log.cancellations_count) for log in logs]


cdef object copy_number_of(log, tuple position):
    is_original = log.offset == position[2] and log.job_id.startswith(topic_id_text(position[0]))
    return 0 if is_original else position[2] + 1


cdef str sign(str batch_id, str job_id, str author):
    """Return the author of a step with a job batch. Raises InvalidRequest unless that has the job's id."""
    if not (batch_id.startswith(f"{job_id}.") and JOB_BATCH_ID.fullmatch(batch_id)):
        detail = (
            f"job_batch {batch_id!r} must start with the job's id, as in '{job_id}.1', and have up to "
            f'{JOB_BATCH_ID_BYTES_MAX} letters, digits, "_", "-" and "."'
        )
        raise InvalidRequest(detail, code="invalid_member")
    return author


cdef list parse_writes(job, Py_ssize_t index):
    if (wait := job.wait) is not None and not wait.signal and wait.timeout_s is None:
        raise invalid(f"/jobs/{index}/wait", "needs a signal, a timeout_s or both", "missing_member")
    parsed = []
    for number, write in enumerate(job.write):
        pointer, kind, name = f"/jobs/{index}/write/{number}", write.kind, write.name
        value = encode_value(write.value, pointer)
        unused = "step" if kind == "step" else "name" if kind == "output" and name else "job_batch"
        if getattr(write, unused) is not None:
            raise invalid(f"{pointer}/{unused}", f"does not apply to the kind {kind}", "invalid_member")
        if kind == "output":
            parsed.append((kind, write.step or "", value, ""))
        elif name is None:
            raise invalid(f"{pointer}/name", f"is required for a {kind}", "missing_member")
        else:
            parsed.append((kind, name, value, write.step or write.job_batch or ""))
    return parsed


cpdef bytes encode_value(value, str parent):
    if (fields := astuple(value)).count(UNSET) != len(fields) - 1:
        raise invalid(f"{parent}/value", "needs exactly one of json, base64, error and encrypted", "invalid_member")
    if len(encoded := encode_json(value)) > RESULT_BYTES_MAX:
        detail = f"{parent}/value has {len(encoded)} bytes, and the limit is {RESULT_BYTES_MAX}"
        raise TooLarge(detail, location=f"{parent}/value")
    return encoded


cdef object invalid(str pointer, str problem, str code):
    return InvalidRequest(f"{pointer} {problem}", code=code, location=pointer)


cdef dict new_result(str result):
    return {"result": result, "entries": [], "sequence": 0, "progress_attempt": 0}


cdef dict new_rejection(error):
    return new_result("rejected") | {"error": dict(error.problem)}


cdef dict describe_progress(dict result, log, tuple position):
    result["sequence"] = log.last_sequence
    if (last := log.last_progress) is not None and last.copy_number == copy_number_of(log, position):
        result["progress_attempt"] = last.attempt
    return result


cpdef dict describe_entry(entry):
    found = {"sequence": entry.sequence, "kind": entry.kind, "name": entry.name, "at": format_ms(entry.at_ms)}
    if entry.attempt:
        found["attempt"] = entry.attempt
    if entry.value:
        found["value"] = Fragment(entry.value)
    if entry.until_ms:
        found["until"] = format_ms(entry.until_ms)
    if entry.reference and entry.kind in REFERENCE_FIELDS:
        found[REFERENCE_FIELDS[entry.kind]] = entry.reference
    return found


cdef str format_ms(long long time_ms):
    cdef time_t seconds = time_ms // 1000
    cdef tm parts
    cdef char text[32]
    cdef size_t size = strftime(text, sizeof(text), "%Y-%m-%dT%H:%M:%S", gmtime_r(&seconds, &parts))
    return f"{text[:size].decode()}.{time_ms % 1000:03d}Z"
