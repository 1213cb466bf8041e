"""The mistakes that are found when a task is defined or called, before any request."""

import math
from datetime import timedelta
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

from sprawl.errors import InvalidRequest
from sprawl.tasks import App, InvalidArguments, RetryAfter, current_job


class Login(pydantic.BaseModel):
    user: str
    note: str | None = None
    password: pydantic.SecretStr | None = None


@pytest.fixture
def app():
    return App("shop")


@pytest.fixture
def order(app):
    @app.task
    def order(
        count: Annotated[int, msgspec.Meta(gt=0)],
        size: Literal["s", "m"] = "s",
        *,
        prices: list[float | None] = (),
        login: Login | None = None,
        extra=None,
    ):
        return count

    return order


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((), {}, "missing a required argument: 'count'"),
        ((1, "s", 2), {}, "too many positional"),
        ((1,), {"colour": "red"}, "unexpected keyword argument 'colour'"),
        (("1",), {}, r"got `str` - at `\$.count`"),
        ((True,), {}, r"got `bool` - at `\$.count`"),
        ((0,), {}, r">= 1 - at `\$.count`"),
        ((1, "xl"), {}, r"'xl' - at `\$.size`"),
        ((1,), {"prices": [1.0, "2"]}, r"at `\$.prices\[1\]`"),
        ((1,), {"prices": [math.nan]}, r"nan - at `\$.prices`"),
        ((1,), {"extra": {"a": math.inf}}, r"inf - at `\$.extra`"),
        ((1,), {"extra": object()}, r"type object as JSON - at `\$.extra`"),
        ((1,), {"extra": "\ud800"}, r"at `\$.extra`"),
        ((1,), {"login": {"user": 1}}, r"(?s)valid string.* at `\$.login`"),
        ((1,), {"login": Login(user="ada", password="x")}, r"SecretStr as asterisks"),
    ],
)
def test_wrong_argument_is_named(order, args, kwargs, message):
    with pytest.raises(InvalidArguments, match=message):
        order.call(*args, **kwargs)


def test_payload_has_only_the_given_arguments(order):
    call = order.call(2, prices=[None], login=Login(user="**********"))
    assert msgspec.json.decode(call.submission.message.data) == {
        "count": 2,
        "prices": [None],
        "login": {"user": "**********", "note": None, "password": None},
    }


def test_parameters_may_have_the_names_of_options(app):
    @app.task
    def task(self: int, id: int, key: int): ...  # noqa: A002

    message = task.call(self=1, id=2, key=3).submission.message
    assert (message.data, message.key) == (b'{"self":1,"id":2,"key":3}', None)


def test_task_is_still_a_function(order):
    assert (order(3), order.__name__) == (3, "order")
    with pytest.raises(RuntimeError, match="needs a running job"):
        current_job()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "a b"}, "task name 'a b'"),
        ({"queue": "default.history"}, "queue name 'default.history'"),
        ({"max_attempts": -1}, "max_attempts must be"),
        ({"retry": []}, "retry must be"),
        ({"retry": 5}, "retry must be"),
        ({"retry": [math.nan]}, "retry must be"),
        ({"timeout_s": 0}, "timeout_s must be"),
        ({"priority": 10}, "priority must be"),
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": "@daily", "timezone": "Berlin"}, "such as Europe/Berlin"),
        ({"cron": "@daily", "every_s": 5}, "either cron or every_s"),
        ({"timezone": "UTC"}, "needs the option cron"),
        ({"every_s": 0.5}, "whole seconds"),
        ({"every_s": 5, "name": "a:b"}, "scheduled task"),
    ],
)
def test_invalid_task_option(app, options, message):
    with pytest.raises(InvalidRequest, match=message):
        app.task(**{"name": "task"} | options)(lambda: None)
    assert not app.tasks


def generator():
    yield


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (lambda *values: values, {}, "variadic positional parameter values"),
        (lambda **values: values, {}, "variadic keyword parameter values"),
        (lambda value, /: value, {}, "positional-only parameter value"),
        (lambda day: day, {"cron": "@daily"}, "missing a required argument: 'day'"),
        (generator, {}, "generator"),
        ("render", {}, "give options by name"),
        (lambda: None, {"retries": 3}, "unknown option 'retries'"),
    ],
)
def test_unsuitable_function(app, function, options, message):
    with pytest.raises(TypeError, match=message):
        app.task(function, name="task", **options)


def test_duplicate_name(app, order):
    with pytest.raises(InvalidRequest, match="already has a task order"):
        app.task(name="order")(lambda: None)


def test_worker_does_not_start_with_an_undefined_annotation(app):
    @app.task
    def task(value: Missing): ...  # noqa: F821

    with pytest.raises(TypeError, match=r"task task has an unsupported annotation: .*'Missing'"):
        app.worker()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"debounce_s": 1}, "debounce_s needs the option id"),
        ({"id": "a", "max_delay_s": 1}, "max_delay_s needs the option debounce_s"),
        ({"id": "a", "debounce_s": 1, "delay_s": 1}, "only one of debounce_s and delay_s"),
        ({"id": ""}, "must not be empty"),
        ({"id": 17}, "id must be str"),
        ({"priority": -1}, "priority must be"),
        ({"countdown": 1}, "unknown option 'countdown'"),
    ],
)
def test_invalid_enqueue_option(order, options, message):
    with pytest.raises((InvalidRequest, TypeError), match=message):
        order.options(**options)


def test_options_do_not_change_the_task(order):
    assert order.options(key="acme").options(id="a").call(1).submission.message.key == "acme"
    assert order.call(1).submission.message.key is None


def test_retry_delays_have_jitter(app):
    task = app.task(name="task", retry=[2, timedelta(minutes=1)])(lambda: None)
    for attempt, delay_s in (1, 2), (2, 60), (9, 60):
        delays = {task.retry_delay_s(attempt) for _ in range(20)}
        assert len(delays) > 1 and delay_s / 2 <= min(delays) <= max(delays) <= delay_s


@pytest.mark.parametrize("delay_s", [-1, math.nan, None, "30"])
def test_retry_after_needs_a_delay(delay_s):
    with pytest.raises(ValueError, match="RetryAfter needs"):
        RetryAfter(delay_s)
