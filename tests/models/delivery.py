"""A reference model of the states of one partition's messages in a subscription."""

from dataclasses import dataclass, field


@dataclass
class Job:
    """An unsettled message. ``until_ns`` is the end of its lease or delay."""

    ordering_key: str | None
    until_ns: int
    was_delayed: bool = False
    attempts: int = 0
    is_leased: bool = False
    has_timed_out: bool = False


@dataclass
class DeliveryModel:
    """The unsettled messages by offset, without limits on attempts or leases."""

    now_ns: int
    jobs: dict[int, Job] = field(default_factory=dict)
    lost: int = 0

    def state(self, offset: int) -> str:
        job = self.jobs[offset]
        if job.until_ns > self.now_ns:
            return "leased" if job.is_leased else "delayed"
        others = [
            (at, other)
            for at, other in self.jobs.items()
            if job.ordering_key and other.ordering_key == job.ordering_key and at != offset
        ]
        # A delayed message takes its key when it is delivered, and keeps it during a retry.
        is_taken = any(other.attempts and other.until_ns > self.now_ns for _, other in others)
        follows = any(at < offset and not other.was_delayed for at, other in others)
        return "blocked" if is_taken or (follows and not job.was_delayed) else "waiting"

    def offsets(self, state: str | None) -> list[int]:
        return [offset for offset in self.jobs if state in {None, self.state(offset)}]

    def advance(self, now_ns: int) -> None:
        self.now_ns = now_ns
        for job in self.jobs.values():
            if job.is_leased and job.until_ns <= now_ns:
                job.is_leased, job.has_timed_out = False, True

    def deliver(self, offset: int, lease_ns: int) -> None:
        assert self.state(offset) == "waiting"
        job = self.jobs[offset]
        job.attempts += 1
        job.is_leased, job.has_timed_out, job.until_ns = True, False, self.now_ns + lease_ns

    def remove(self, offsets: range, *, ends_leases: bool, is_loss: bool) -> None:
        """Settle the messages that the log no longer has."""
        for offset in offsets:
            if offset in self.jobs and (ends_leases or self.state(offset) != "leased"):
                del self.jobs[offset]
                self.lost += is_loss

    def promote(self, offset: int) -> bool:
        is_delayed = offset in self.offsets("delayed")
        if is_delayed:
            self.jobs[offset].until_ns = 0
        return is_delayed

    def respond(self, verb: str, offset: int, attempt: int, ns: int, *, is_late: bool) -> str:
        """Apply an ack, a nack or an extension, and return its result."""
        job = self.jobs.get(offset)
        if job is None or job.attempts != attempt:
            return "stale"
        if not (job.is_leased or (is_late and job.has_timed_out)):
            return "stale"
        job.is_leased, job.has_timed_out, job.until_ns = verb == "extend", False, self.now_ns + ns
        if verb == "ack":
            del self.jobs[offset]
        return "ok"
