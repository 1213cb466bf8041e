"""A confirmed change removes no more than its preview said, or else the node rejects it."""

import json
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import pytest

from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.client.sync import Client
from sprawl.edge.endpoints import ENDPOINTS
from tests.support.api.preview_world import World, bearer
from tests.support.nodes.process import NodeProcess
from tests.support.polling import TIMEOUT_S, until
from tests.support.security.users import Admin

NEVER = "0 0 29 2 *"


class Case(NamedTuple):
    """A request, and the two ways in which its preview can become outdated.

    ``spared`` is the (path, field) that has the three new messages if the change stops at its
    preview. Without it, growth must be rejected. ``NAME`` stands for the test's name.
    """

    prepare: Callable | None
    body: dict | None = None
    grow: Callable | None = None
    recreate: Callable | None = None
    spared: tuple[str, str] | None = None


def recreate_topic(world):
    world.ok("DELETE", "topics/NAME")
    world.ok("PUT", "topics/NAME")
    world.publish(5)


def recreate_subscription(world):
    world.ok("DELETE", "subscriptions/NAME")
    world.ok("PUT", "subscriptions/NAME", topics=[world.name], **{"from": "earliest"})


def recreate_mirror(world):
    world.ok("DELETE", "topics/NAME")
    world.add_mirror()


def recreate_message(world):
    world.ok("DELETE", "topics/NAME")
    world.ok("POST", "topics/NAME:purge")
    world.add_message()


def recreate_schedule(world):
    world.ok("DELETE", "schedules/NAME")
    add_schedule(world, world.name)


def recreate_user(world):
    for kind in ("schedules", "subscriptions", "users"):
        world.ok("DELETE", f"{kind}/NAME")
    world.add_schedule()


def recreate_job_batch(world, count=5):
    world.ok("POST", "job-batches/NAME:cancel")
    until(lambda: world.ok("GET", "job-batches/NAME")["ended_at"])
    world.ok("DELETE", "job-batches/NAME")
    world.add_job_batch(count)


def begin_next_transaction(world):
    world.producer.commit_transaction(TIMEOUT_S)
    world.producer.begin_transaction()
    world.producer.produce(world.name, "next")
    assert world.producer.flush(TIMEOUT_S) == 0


def add_schedule(world, name=None):
    path, body = f"schedules/{name or world.name + '-2'}", {"topic": world.name, "cron": NEVER}
    world.put(path, json=body, headers=bearer(world.user_token)).raise_for_status()


def add_subscription(world):
    world.ok("PUT", "subscriptions/NAME-new", topics=[world.name], **{"from": "earliest"})


def add_dead_letters(world):
    world.publish()
    world.reject_backlog()


def limit_record_age(world):
    world.ok("PUT", "topics/NAME", time_basis="record", retention={"age_s": 3_600})


queue, publish = World.add_queue, World.publish
BACKLOG = "subscriptions/NAME", "backlog"
CASES = {
    "put_topic": Case(queue, {"retention": {"count": 2}}, publish, recreate_topic),
    "purge_topic": Case(queue, None, publish, recreate_topic, ("topics/NAME", "messages")),
    "delete_topic": Case(queue, None, publish, recreate_topic),
    "promote_topic": Case(World.add_mirror, None, limit_record_age, recreate_mirror),
    "put_subscription": Case(
        queue, {"topics": ["NAME"]}, publish, spared=("subscriptions/NAME-new", "backlog")
    ),
    "patch_subscription": Case(queue, {"topics": ["other"]}, publish, recreate_subscription),
    "delete_subscription": Case(queue, None, publish, recreate_subscription),
    "seek": Case(queue, {"from": "latest"}, publish, recreate_subscription, BACKLOG),
    "purge_dead_letters": Case(
        World.add_dead_letters,
        {},
        add_dead_letters,
        recreate_subscription,
        ("subscriptions/NAME", "dead_letter_depth"),
    ),
    "cancel_message": Case(World.add_message, None, add_subscription, recreate_message),
    "reset_offsets": Case(queue, {"to": "latest", "topic": "NAME"}, publish, recreate_topic),
    # A consumer group has no id that could show that it was recreated.
    "delete_group": Case(queue, None, publish),
    "delete_offsets": Case(queue, None, publish),
    "put_schedule": Case(
        World.add_schedule, {"topic": "other", "cron": NEVER}, None, recreate_schedule
    ),
    "delete_schedule": Case(World.add_schedule, recreate=recreate_schedule),
    "cancel_job_batch": Case(World.add_job_batch, recreate=recreate_job_batch),
    "delete_job_batch": Case(
        lambda it: it.add_job_batch(0), recreate=lambda it: recreate_job_batch(it, 0)
    ),
    "revoke_user": Case(World.add_schedule, None, add_schedule, recreate_user),
    "edit_user": Case(World.add_schedule, {"publish": []}, add_schedule, recreate_user),
    "rotate_user": Case(World.add_schedule, {"overlap_s": 0}, None, recreate_user),
    "abort_transaction": Case(World.add_transaction, recreate=begin_next_transaction),
    # A healthy single node has nothing to apply these to.
    "remove_member": Case(None),
    "accept_data_loss": Case(None),
    "accept_clock": Case(None),
}


class Request:
    """The request of a route, for one test's resources."""

    def __init__(self, world, route, body=None):
        self.world, (self.endpoint, self.path) = world, world.route(route)
        self.body = json.loads(json.dumps(body or CASES[route].body).replace("NAME", world.name))

    def _send(self, **query):
        headers = {"Prefer": "return=representation"}
        return self.world.request(
            self.endpoint.method, self.path, params=query, json=self.body, headers=headers
        )

    def preview(self):
        return self._send(dry_run=True).raise_for_status().json()

    def apply(self, preview):
        """Apply the change, which must report no more than ``preview``."""
        response = self._send(confirm=preview["confirmation"])
        assert response.is_success, response.text
        assert sizes(response.json()) <= sizes(preview)

    def expect_rejection(self, preview, reason):
        """Return the new preview."""
        state, response = self.world.state(), self._send(confirm=preview["confirmation"])
        problem = response.json()
        assert (response.status_code, problem.get("code")) == (409, "preview_outdated"), problem
        assert reason in problem["detail"]
        assert self.world.state() == state
        return problem


def sizes(response):
    found = Counter()
    for one in response["effects"]:
        found[one["kind"], one["resource"], one["name"]] += one["messages"] or 1
    return found


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("confirmations")
    admin = Admin(folder)
    settings = admin.settings(SPRAWL_ENABLE_AI="false")
    with NodeProcess(folder / "data", folder / "log", settings) as node:
        node.start()
        yield node, admin
        assert "Traceback" not in node.log.read_text()


@pytest.fixture
def world(secured, request):
    name = request.node.name[5:].replace("[", "-").strip("]")[-48:]
    with World(*secured, name) as world:
        yield world


def prepared_request(world, route):
    if (prepare := CASES[route].prepare) is not None:
        prepare(world)
    return Request(world, route)


def test_every_request_with_a_preview_has_a_case():
    assert {one.name for one in ENDPOINTS if one.has_preview} == CASES.keys()
    assert {row.audit.name for row in OPERATIONS.values() if row.preview} <= CASES.keys()
    assert all(one.grow or one.recreate for one in CASES.values() if one.prepare)


@pytest.mark.medium
@pytest.mark.parametrize("route", CASES)
def test_only_its_own_confirmation_passes(world, route):
    request = prepared_request(world, route)
    world.ok("PUT", "topics/NAME-other")
    request.expect_rejection(world.ok("DELETE", "topics/NAME-other?dry_run=true"), "subject")
    if CASES[route].prepare is not None:
        state = world.state()
        request.apply(request.preview())
        assert world.state() != state


@pytest.mark.medium
@pytest.mark.parametrize("route", [name for name, case in CASES.items() if case.grow])
def test_growth_is_spared_or_confirmed_again(world, route):
    case, request = CASES[route], prepared_request(world, route)
    preview = request.preview()
    case.grow(world)
    if case.spared is None:
        problem = request.expect_rejection(preview, "have grown")
        assert not sizes(problem) <= sizes(preview)
        if case.grow is publish:
            # The topic stays busy, and the user can still finish.
            world.publish()
        request.apply(problem)
    else:
        request.apply(preview)
        path, field = case.spared
        until(lambda: world.ok("GET", path)[field] == 3)


@pytest.mark.medium
@pytest.mark.parametrize("route", [name for name, case in CASES.items() if case.recreate])
def test_a_recreated_subject_is_confirmed_again(world, route):
    request = prepared_request(world, route)
    preview = request.preview()
    CASES[route].recreate(world)
    request.apply(request.expect_rejection(preview, "recreated"))


@pytest.mark.medium
def test_the_headroom_is_stated_and_is_a_limit(world):
    request = prepared_request(world, "delete_subscription")
    preview = request.preview()
    world.publish(3)
    problem = request.expect_rejection(preview, "have grown")
    (effect,) = problem["effects"]
    assert effect["messages"] == 14
    assert effect["text"].endswith("8 unread messages (up to 14 if the number keeps growing)")
    world.publish(7)
    assert request.expect_rejection(problem, "have grown")["effects"][0]["messages"] == 35


@pytest.mark.medium
def test_effects_that_shrink_or_stay_need_no_new_confirmation(world):
    world.add_queue()
    removal = Request(world, "put_topic")
    harmless = Request(world, "put_topic", {"dedup_window_s": 700})
    previews = removal.preview(), harmless.preview()
    # The preview has listed no figure for the topic, because its consumers had the same.
    world.ok("POST", "consumer-groups/NAME/offsets:reset", to="offset:1")
    world.ok("POST", "subscriptions/NAME:seek", **{"from": "offset:1"})
    world.put(
        removal.path, params={"confirm": previews[0]["confirmation"]}, json=removal.body
    ).raise_for_status()
    world.publish()
    harmless.apply(previews[1])


@pytest.mark.medium
def test_a_seek_to_the_end_repeats_nothing_that_was_settled_after_its_preview(world):
    request = prepared_request(world, "seek")
    preview = request.preview()
    world.publish()
    ids = [one["ack_id"] for one in world.ok("POST", "subscriptions/NAME:pull")["messages"]]
    world.ok("POST", "subscriptions/NAME:ack", ack_ids=ids)
    world.publish(2)
    request.apply(preview)
    assert [one["offset"] for one in world.ok("POST", "subscriptions/NAME:pull")["messages"]] == [
        8,
        9,
    ]


@pytest.mark.medium
def test_a_repeated_purge_of_dead_letters_removes_no_more(world):
    world.add_dead_letters()
    request = Request(world, "purge_dead_letters", {"id": "once"})
    preview = request.preview()
    for _ in range(2):
        request.apply(preview)
    add_dead_letters(world)
    request.apply(preview)
    assert world.ok("GET", "subscriptions/NAME")["dead_letter_depth"] == 3


@pytest.mark.medium
def test_later_dead_letters_do_not_take_the_place_of_the_previewed_ones(world):
    world.add_dead_letters()
    request = Request(world, "purge_dead_letters")
    preview = request.preview()
    world.ok("POST", "subscriptions/NAME:purge-dead-letters", limit=2)
    add_dead_letters(world)
    for _ in range(2):
        request.apply(preview)
        until(lambda: world.ok("GET", "subscriptions/NAME:redrive")["state"] == "done")
        assert world.ok("GET", "subscriptions/NAME")["dead_letter_depth"] == 3


@pytest.mark.medium
def test_the_python_client_returns_the_confirmation_of_a_dry_run(world):
    world.add_dead_letters()
    with Client(world.node.url, token=world.admin.token) as client:
        purge = client.dead_letters(world.name).purge(dry_run=True)
        creation = client.subscriptions().put(
            f"{world.name}-new", topics=[world.name], dry_run=True
        )
    for route, result in (("purge_dead_letters", purge), ("put_subscription", creation)):
        assert result.confirmation == Request(world, route).preview()["confirmation"]


@pytest.mark.medium
def test_new_schedules_cannot_hold_off_a_revocation(world):
    request = prepared_request(world, "revoke_user")
    preview = request.preview()
    add_schedule(world)
    problem = request.expect_rejection(preview, "have grown")
    assert "up to 2 more resources" in problem["effects"][-1]["text"]
    add_schedule(world, f"{world.name}-3")
    world.ok("DELETE", f"users/NAME?confirm={problem['confirmation']}")


@pytest.mark.medium
@pytest.mark.parametrize("text", ["", "true", "kQ", "%C3%A9", "3f____8"], ids=range(5))
def test_an_invalid_confirmation_changes_nothing(world, text):
    world.add_queue()
    response = world.delete(f"topics/{world.name}?confirm={text}")
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")
    assert world.ok("GET", "topics/NAME")["messages"] == 5


def edit_texts(world, **changes):
    found = world.ok("PATCH", "subscriptions/NAME?dry_run=true", **changes)["effects"]
    return [one["text"].replace(world.name, "NAME") for one in found]


def fail_backlog(world, count, **options):
    found = world.ok("POST", "subscriptions/NAME:pull", max=count, wait_s=20)["messages"]
    assert len(found) == count
    world.ok("POST", "subscriptions/NAME:nack", ack_ids=[one["ack_id"] for one in found], **options)


@pytest.mark.medium
def test_lowering_max_attempts_previews_its_dead_letters(world):
    world.ok("PUT", "subscriptions/NAME", topics=[world.name], retry=[0, 3_600])
    world.publish(2)
    for _ in range(2):
        fail_backlog(world, 2)
    world.publish(3)
    fail_backlog(world, 3, delay_s=3_600)
    assert edit_texts(world, max_attempts=3) == []
    for limit, count in ((1, 5), (2, 2)):
        assert edit_texts(world, max_attempts=limit) == [
            f"max_attempts of {limit} dead-letters up to {count} failed messages of subscription NAME at once"
        ]
    world.ok("PATCH", "subscriptions/NAME", max_attempts=2)
    until(lambda: world.ok("GET", "subscriptions/NAME")["dead_letter_depth"] == 2)


@pytest.mark.medium
def test_other_edits_that_drop_jobs_are_previewed(world):
    world.ok("PUT", "subscriptions/NAME", topics=[f"{world.name}.*"], retry=[3_600])
    world.post(f"topics/{world.name}.a/messages", content="job").raise_for_status()
    assert edit_texts(world, lease_s=5, max_attempts=0) == []
    assert "neither retried nor dead-lettered" in edit_texts(world, ack="none")[0]
    fail_backlog(world, 1)
    world.post(f"topics/{world.name}.a/messages", content="job").raise_for_status()
    world.ok("PUT", "topics/NAME.a", retention={"count": 1})
    assert edit_texts(world, max_attempts=0) == [
        "subscription NAME dead-letters each message beyond the limit at its next failure"
    ]
