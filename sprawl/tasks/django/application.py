"""The Sprawl application behind one entry of the setting ``TASKS``."""

import annotationlib
import inspect
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, cast, override

import msgspec
from django import db
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.utils import timezone
from django.utils.json import normalize_json

from sprawl.client import bounds
from sprawl.client.job_ids import OUTBOX_ID_PREFIX, TASK_HEADER
from sprawl.client.job_status import JobStatus
from sprawl.errors import Expired, HandlerFailed, InvalidRequest, NotFound
from sprawl.outbox._row import ROW_COLUMNS, decode_row
from sprawl.tasks.app import App
from sprawl.tasks.django.adapter import TaskAdapter
from sprawl.tasks.django.discovery import find_task, import_task_modules
from sprawl.tasks.django.results import Invocation, Outcome, add_status, new_result, update
from sprawl.tasks.signature import InvalidArguments
from sprawl.tasks.task import TaskOptions
from sprawl.util.decoding import prepared

_TASK_OPTIONS: Final = ("max_attempts", "retry", "timeout_s")
_OPTIONS: Final = ("app", "client", "outbox", *_TASK_OPTIONS)
# The lowest of Django's priorities in each of Sprawl's, from 0 to 8.
_PRIORITY_FLOORS: Final = (100, 50, 10, 5, 1, 0, -9, -49, -99)
_RESULT_ID_LENGTH_MAX: Final = 63


class DjangoApp(App):
    """An application whose tasks and queues are those of a Django backend."""

    def __init__(self, alias: str, queues: list[str], options: Mapping[str, Any]) -> None:
        where = f"TASKS[{alias!r}]"
        if unknown := options.keys() - _OPTIONS:
            raise ImproperlyConfigured(
                f"{where} has the unknown option {min(unknown)!r}; use {', '.join(_OPTIONS)}"
            )
        if "app" not in options:
            raise ImproperlyConfigured(
                f'{where} needs OPTIONS["app"], a name that no other project in the cluster has'
            )
        if not queues:
            raise ImproperlyConfigured(f"{where} needs QUEUES, because workers serve those")
        self._outbox: Final[str | None] = options.get("outbox")
        if self._outbox is not None and self._outbox not in db.connections:
            raise ImproperlyConfigured(
                f"the outbox {self._outbox!r} of {where} is not in DATABASES"
            )
        try:
            super().__init__(options["app"], **options.get("client", {}))
            self._subscriptions: Final = [self.subscription_of(queue) for queue in queues]
        except InvalidRequest as error:
            raise ImproperlyConfigured(f"{where}: {error.detail}") from None
        self._alias: Final = alias
        self._queues: Final = queues
        # Django's own backends run a task once.
        self._defaults: Final = {"max_attempts": 1} | {
            name: options[name] for name in _TASK_OPTIONS if name in options
        }

    @property
    @override
    def queues(self) -> list[str]:
        """The backend's queues, in the order of the setting."""
        return self._queues

    def adapt(self, declared: Task) -> TaskAdapter:
        """Return a new Sprawl task for a Django task, or raise ``InvalidTask``."""
        own = {name: getattr(declared, name, None) for name in _TASK_OPTIONS}
        options = self._defaults | {name: one for name, one in own.items() if one is not None}
        options["name"] = declared.module_path
        try:
            return TaskAdapter(self, self._alias, declared, cast("TaskOptions", options))
        except InvalidRequest as error:
            raise InvalidTask(f"{declared.module_path}: {error.detail}") from None

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Store a job, in the outbox if the backend has one."""
        if (adapter := self._find_adapter(task.module_path)) is None:
            raise InvalidTask(
                f"a worker cannot find the task {task.module_path}; assign it to a global variable "
                "of a module other than __main__"
            )
        run_after = task.run_after
        if run_after is not None and timezone.is_naive(run_after):
            run_after = timezone.make_aware(run_after, timezone.get_default_timezone())
        call = Invocation(
            normalize_json(args), normalize_json(kwargs), int(task.priority), run_after
        )
        _check_arguments(task, call)
        job = adapter.options(
            queue=task.queue_name,
            priority=sum(task.priority < floor for floor in _PRIORITY_FLOORS),
            at=run_after,
            using=self._outbox and db.connections[self._outbox],
        ).enqueue(**{"args": [], "kwargs": {}} | msgspec.to_builtins(call))
        return new_result(
            task,
            call,
            backend=self._alias,
            queue=task.queue_name,
            job_id=job.id,
            enqueued=timezone.now(),
        )

    def get_result(self, job_id: str) -> TaskResult:
        """Describe a job of this backend, or raise ``TaskResultDoesNotExist``."""
        result = None
        if isinstance(job_id, str) and 0 < len(job_id) <= _RESULT_ID_LENGTH_MAX:
            result = self._find_in_broker(job_id)
            if result is None and self._outbox and job_id.startswith(OUTBOX_ID_PREFIX):
                # The relay may have moved the job since the first lookup.
                result = self._find_in_outbox(job_id) or self._find_in_broker(job_id)
        if result is None:
            raise TaskResultDoesNotExist(job_id)
        return result

    def _find_adapter(self, path: str) -> TaskAdapter | None:
        if path not in self.tasks and (declared := find_task(path)) is not None:
            self.tasks.setdefault(path, self.adapt(declared))
        return cast("TaskAdapter | None", self.tasks.get(path))

    def _find_in_broker(self, job_id: str) -> TaskResult | None:
        for queue in self._subscriptions:
            with suppress(NotFound, Expired):
                return self._describe(job_id, queue, self._status(queue, job_id))
        return None

    def _status(self, queue: str, job_id: str) -> JobStatus:
        return self.broker.call(self.broker.status(queue, job_id))

    def _describe(self, job_id: str, queue: str, status: JobStatus) -> TaskResult:
        broker, outcome, stored = self.broker, None, None
        if status.state != "acknowledged":
            stored = broker.call(broker.stored_call(status))
            if stored is None and not status.final:  # It may have finished since.
                status = self._status(queue, job_id)
        if status.state == "acknowledged":
            # This waits for the record of the ack, which can follow the state in a cluster.
            with suppress(HandlerFailed, msgspec.ValidationError):
                waiting = broker.result(queue, job_id, bounds.CALL_TIMEOUT_S, in_outbox=False)
                outcome = msgspec.convert(broker.call(waiting), prepared(Outcome))
            if status.result is None:
                status = self._status(queue, job_id)
        if outcome is not None:
            path, call = outcome.task, outcome.invocation
        elif stored is not None:
            path, call = stored.task, _decode_invocation(stored.payload)
        elif status.task is not None:
            path, call = status.task, Invocation()
        else:
            raise TaskResultDoesNotExist(
                f"job {job_id} is {status.state}, but its message was removed or may not be read"
            )
        published = datetime.fromisoformat(status.published)
        result = self._new_result(job_id, path, queue, call, published)
        add_status(result, status)
        if outcome is not None:
            update(result, _return_value=outcome.value)
        elif status.state == "acknowledged":
            update(result, status=TaskResultStatus.FAILED)
        return result

    def _find_in_outbox(self, job_id: str) -> TaskResult | None:
        query = f"SELECT created_s, {ROW_COLUMNS} FROM sprawl_outbox WHERE job_id = %s"  # noqa: S608
        with db.connections[self._outbox].cursor() as cursor:
            cursor.execute(query, [job_id])
            values = cursor.fetchone()
        if values is None or (row := decode_row(values[1:])).topic not in self._subscriptions:
            return None
        call = _decode_invocation(self.connection.decrypt(bytes(row.payload), row.key))
        created, path = datetime.fromtimestamp(values[0], UTC), row.headers.get(TASK_HEADER)
        return self._new_result(job_id, str(path), row.topic, call, created)

    def _new_result(
        self, job_id: str, path: str, topic: str, call: Invocation, enqueued: datetime
    ) -> TaskResult:
        if (adapter := self._find_adapter(path)) is None:
            import_task_modules()
            if (adapter := self._find_adapter(path)) is None:
                raise TaskResultDoesNotExist(f"job {job_id} has the unknown task {path!r}")
        return new_result(
            adapter.declared,
            call,
            backend=self._alias,
            queue=topic.partition(".")[2],
            job_id=job_id,
            enqueued=enqueued,
        )


def _check_arguments(task: Task, call: Invocation) -> None:
    # A decorator can supply arguments, so only the outer function counts.
    signature = inspect.signature(
        task.func, follow_wrapped=False, annotation_format=annotationlib.Format.FORWARDREF
    )
    try:
        signature.bind(*([None] if task.takes_context else []), *call.args, **call.kwargs)
    except TypeError as error:
        raise InvalidArguments(f"{task.module_path}: {error}") from None


def _decode_invocation(payload: bytes) -> Invocation:
    """Decode a payload. An invalid one has no arguments."""
    try:
        return msgspec.json.decode(payload, type=prepared(Invocation))
    except ValueError, RecursionError:
        return Invocation()
