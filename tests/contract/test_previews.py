"""Every route and command that destroys or stops something has a preview that changes nothing."""

import click
import pytest

from sprawl.cli.ctl.app import root
from sprawl.edge.access.origin import SAFE_METHODS
from sprawl.edge.endpoints import ENDPOINTS
from tests.support.api.preview_world import World, bearer
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.security.users import Admin

# A new route or command fails the tests below until it has a preview, or is listed here.
HARMLESS_ROUTES = {
    # They add or restore something.
    *("publish", "publish_transaction", "put_reply", "create_ticket", "create_user"),
    *("import_users", "undelete_topic", "redrive", "run_backup_step"),
    "run_schedule",
    *("report_mirrors", "put_mirror_offsets", "fork_cloud_tier", "flush_cloud_tier"),
    *("forget_promotion", "update_copied_acls"),
    *("submit_job_batch", "resume_job_batch", "apply_steps", "signal_job"),
    # It only reads.
    "wait_for_jobs",
    # A consumer handles its own messages.
    *("pull", "ack", "nack", "extend", "term", "heartbeat", "receive_reply"),
    # They change only when or where messages are delivered.
    *("pause", "resume", "promote_message", "retry_messages", "cancel_redrive", "set_key_override"),
    *("rebalance", "drain_member", "decommission_member", "pause_schedule", "resume_schedule"),
    # It erases only what the topics' settings remove anyway.
    "start_compaction",
    # Its dry run checks the members instead.
    "finish_upgrade",
}
HARMLESS_COMMANDS = {
    "": "capacity completion diagnose doctor health help publish pull request slots sub subscribe test top whoami",
    "ai": "advice anomalies train",
    "backup": "create restore verify",
    "batch": "ls resume show submit wait",
    "bench": "latency pub pubsub queue sub",
    "cluster": "decommission drain moves",
    "context": "ls save select show unselect",
    "dlq": "cancel ls show status",
    "group": "ls show",
    "key": "generate rotate show ls reset set",
    "message": "explain get output promote result signal status timeline wait",
    "mirror": "copy-back forget plan run status verify",
    "schedule": "ls pause resume run show",
    "secure": "add-node init remove-node renew",
    "subscription": "ls messages pause resume retry show workers",
    "task": "failures",
    "tier": "accept-empty-bucket compact fork move query restore status verify",
    "token": "create import list show",
    "topic": "ls show undelete",
    "transaction": "ls show",
}


def test_every_destructive_route_has_a_preview():
    changes = [one for one in ENDPOINTS if one.method not in SAFE_METHODS and not one.is_legacy]
    assert {one.name for one in changes if not one.has_preview} == HARMLESS_ROUTES
    assert {one.name for one in changes if one.has_preview} == CHANGES.keys()


def test_every_destructive_command_has_a_dry_run():
    def commands(group, path=""):
        for name, command in group.commands.items():
            if isinstance(command, click.Group):
                yield from commands(command, name)
            elif not command.hidden:  # An alias is hidden.
                yield path, name, {option.name for option in command.params}

    found = list(commands(root))
    harmless = {(path, name) for path, names in HARMLESS_COMMANDS.items() for name in names.split()}
    assert {(path, name) for path, name, options in found if "dry_run" not in options} == harmless
    without_yes = {(path, name) for path, name, it in found if "dry_run" in it and "yes" not in it}
    assert without_yes == {("", "pub"), ("cluster", "rebalance")}


UNREAD = [("delete", "consumer_group", 5), ("delete", "subscription", 5)]
STOPPED = [("stop", "schedule", None), ("stop", "subscription", None)]
# By route: how to prepare it, the request's body, and the effects as (kind, resource, messages).
CHANGES = {
    "put_topic": (
        World.add_queue,
        {"retention": {"count": 2}},
        [("delete", "consumer_group", 3), ("delete", "subscription", 3)],
    ),
    "purge_topic": (World.add_queue, None, [("delete", "topic", 5), *UNREAD]),
    "delete_topic": (
        World.add_queue,
        None,
        [("delete", "topic", 5), *UNREAD, ("stop", "subscription", None)],
    ),
    "promote_topic": (World.add_mirror, None, [("stop", "topic", None)]),
    "put_subscription": (
        World.add_queue,
        {"topics": ["put_subscription"]},
        [("skip", "subscription", 5)],
    ),
    "patch_subscription": (World.add_queue, {"topics": ["other"]}, [("skip", "subscription", 5)]),
    "delete_subscription": (World.add_queue, None, [("skip", "subscription", 5)]),
    "seek": (World.add_queue, {"from": "offset:2"}, [("skip", "subscription", 2)]),
    "purge_dead_letters": (World.add_dead_letters, {"limit": 4}, [("delete", "subscription", 4)]),
    "cancel_message": (World.add_message, None, [("skip", "subscription", 1)]),
    "reset_offsets": (World.add_queue, {"to": "latest"}, [("skip", "consumer_group", 5)]),
    "delete_group": (
        World.add_queue,
        None,
        [("delete", "consumer_group", None), ("skip", "consumer_group", 5)],
    ),
    "delete_offsets": (
        World.add_queue,
        None,
        [("delete", "consumer_group", None), ("skip", "consumer_group", 5)],
    ),
    "put_schedule": (World.add_schedule, {"topic": "other", "every_s": 86_400}, STOPPED[:1]),
    "delete_schedule": (World.add_schedule, None, STOPPED[:1]),
    "cancel_job_batch": (World.add_job_batch, None, [("skip", "job_batch", 5)]),
    "delete_job_batch": (lambda it: it.add_job_batch(0), None, [("delete", "job_batch", None)]),
    "revoke_user": (World.add_schedule, None, STOPPED),
    "edit_user": (World.add_schedule, {"publish": []}, STOPPED[:1]),
    "rotate_user": (World.add_schedule, {"overlap_s": 0}, [("stop", "user", None)]),
    "abort_transaction": (World.add_transaction, None, [("delete", "transaction", None)]),
    # A healthy single node has nothing to apply these to.
    "remove_member": (None, None, [("stop", "node", None)]),
    "accept_data_loss": (None, None, []),
    "accept_clock": (None, None, []),
}


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("previews")
    admin = Admin(folder)
    settings = admin.settings(
        SPRAWL_AUDIT_FILE=str(folder / "audit"), SPRAWL_LOG_FORMAT="json", SPRAWL_ENABLE_AI="false"
    )
    with NodeProcess(folder / "data", folder / "log", settings) as node:
        node.start()
        yield node, admin
        assert "Traceback" not in node.log.read_text()


@pytest.fixture
def world(secured, request):
    name = getattr(request.node, "callspec", None)
    with World(*secured, name.id if name else request.node.name[5:40]) as world:
        yield world


def summary(response):
    assert response.status_code in (200, 201), response.text
    return [(one["kind"], one["resource"], one["messages"]) for one in response.json()["effects"]]


def texts(response):
    return [one["text"] for one in response.json()["effects"]]


@pytest.mark.medium
@pytest.mark.parametrize("route", CHANGES)
def test_a_dry_run_needs_the_rights_changes_nothing_and_predicts_the_effects(world, route):
    (endpoint, path), (prepare, body, expected) = world.route(route), CHANGES[route]
    if prepare is not None:
        prepare(world)
    observer = world.admin.create(world.node, f"{route}-observer", describe=[">"], monitor=True)

    def send(query="", **headers):
        return world.request(endpoint.method, path + query, json=body, headers=headers)

    assert send("?dry_run=true", **bearer(observer)).status_code == 403
    assert send(f"?dry_run=invalid-{route}").status_code == 400
    # A thread writes the audit file, so the earlier records may not be in it yet.
    until(lambda: f'"invalid-{route}"' in (world.admin.file.parent / "audit").read_text())
    state, audited = world.state(), world.audited()
    dry = send("?dry_run=true")
    assert (summary(dry), dry.json()["dry_run"], dry.status_code) == (expected, True, 200)
    assert "token" not in dry.json()
    assert (world.state(), world.audited()) == (state, audited)
    if prepare is not None:
        real = send(Prefer="return=representation") if 204 in endpoint.responses else send()
        assert (real.json()["effects"], real.json()["dry_run"]) == (dry.json()["effects"], False)
        warnings = real.headers.get_list("sprawl-warning", split_commas=True)
        is_quiet = 204 in endpoint.responses or route in {
            "cancel_message",
            "cancel_job_batch",
            "purge_dead_letters",
        }
        assert warnings == ([] if is_quiet else texts(dry))
        assert world.state() != state


@pytest.mark.medium
def test_a_deletion_still_responds_with_204(world):
    world.add_queue()
    for kind in ("subscriptions", "consumer-groups", "topics"):
        response = world.delete(f"{kind}/{world.name}")
        assert (response.status_code, response.content) == (204, b"")
        assert " 5 " in response.headers["sprawl-warning"]
        assert world.delete(f"{kind}/{world.name}?dry_run=true").status_code == 404
    purge = world.post(f"topics/{world.name}:purge?dry_run=true")
    assert summary(purge) == [("delete", "topic", 5)]
    assert world.ok("POST", "topics/NAME:undelete")["messages"] == 5


@pytest.mark.medium
def test_an_explicit_start_position_causes_no_warning(world):
    world.add_queue()
    response = world.put("subscriptions/listener", json={"topics": [world.name], "from": "latest"})
    assert summary(response) == [("skip", "subscription", 5)]
    assert "sprawl-warning" not in response.headers


@pytest.mark.medium
def test_effects_name_only_what_the_caller_may_see(world):
    name = world.name
    world.add_queue()
    world.ok("PUT", "topics/secret")
    world.ok("PUT", "subscriptions/secret", topics=[name, "secret"], **{"from": "earliest"})
    world.ok("PUT", "schedules/secret", topic=name, cron="0 0 29 2 *")
    for topic in (name, "secret"):
        world.ok("POST", "consumer-groups/secret/offsets:reset", to="earliest", topic=topic)
    token = world.admin.create(world.node, name, manage=[name], describe=[name])
    response = world.delete(f"topics/{name}?dry_run=true", headers=bearer(token))
    assert "secret" not in response.text + response.headers["sprawl-warning"]
    assert {(one["resource"], one["name"]) for one in response.json()["effects"]} == {
        *((resource, name) for resource in ("topic", "subscription", "consumer_group")),
        *((resource, None) for resource in ("subscription", "consumer_group", "schedule")),
    }


@pytest.mark.medium
def test_a_worker_learns_no_backlog_of_a_subscription_that_it_may_not_see(world):
    name = world.name
    world.ok("PUT", "topics/NAME", retention={"count": 1})
    world.ok("PUT", "subscriptions/hidden", topics=[name, "hidden"])
    token = world.admin.create(world.node, name, read=[name], publish=[name], subscriptions=[name])
    world.ok("PUT", "subscriptions/NAME", topics=[name], retry=[3_600], **{"from": "earliest"})
    world.post(f"topics/{name}/messages", content="failing").raise_for_status()
    (job,) = world.ok("POST", "subscriptions/NAME:pull")["messages"]
    world.ok("POST", "subscriptions/NAME:nack", ack_ids=[job["ack_id"]])
    for _ in range(5):
        world.post(f"topics/{name}/messages", content="job").raise_for_status()
    response = world.delete(f"subscriptions/{name}?dry_run=true", headers=bearer(token))
    assert "hidden" not in response.text
    assert summary(response)[-1] == ("delete", "subscription", None)


@pytest.mark.medium
def test_only_the_author_may_preview_deleting_a_schedule(world):
    author = world.add_schedule()
    other = world.admin.create(world.node, "other", publish=[world.name], read=[world.name])
    path = f"schedules/{world.name}?dry_run=true"
    assert [world.delete(path, headers=bearer(one)).status_code for one in (other, author)] == [
        403,
        200,
    ]


@pytest.mark.medium
def test_counts_follow_acknowledgements_filters_and_holds(world):
    name = world.name
    world.add_queue()
    world.ok("DELETE", "consumer-groups/NAME")
    ids = [one["ack_id"] for one in world.ok("POST", "subscriptions/NAME:pull")["messages"]]
    world.ok("POST", "subscriptions/NAME:ack", ack_ids=[ids[0], ids[2]])

    def preview(method, path, **body):
        return texts(world.request(method, f"{path}?dry_run=true", json=body))

    assert preview("POST", f"topics/{name}:purge", below=[4]) == [
        f"the purge removes 4 messages of topic {name}",
        f"the purge removes 2 unread messages of subscription {name}",
    ]
    assert preview("POST", f"subscriptions/{name}:seek", **{"from": "earliest"}) == [
        f"the seek delivers up to 2 earlier messages to subscription {name} again",
        f"the seek ends 3 leases of subscription {name} and their acks become stale",
        f"the seek delivers 3 leased messages to subscription {name} again as attempt 1",
    ]
    assert preview("PUT", f"topics/{name}", retention={"age_s": 7})[0].startswith(
        "the retention age of 7s deletes 3 unread messages"
    )
    assert preview("PUT", f"topics/{name}", retention={"bytes": 10}) == [
        f"the retention size of 10 bytes deletes 4 stored messages of topic {name} now",
        f"the retention size of 10 bytes deletes 2 unread messages of subscription {name} now",
    ]
    (expiry,) = preview("PATCH", f"subscriptions/{name}", idle_expiry_s=5)
    assert expiry.endswith("after 5s without a consumer even though it has 3 unread messages")
    world.ok("PATCH", "subscriptions/NAME", hold_retention=True)
    assert preview("PUT", f"topics/{name}", retention={"count": 1}) == [
        f"the retention count of 1 message deletes 1 stored message of topic {name} now"
    ]
    beyond = world.post(f"subscriptions/{name}:seek?dry_run=true", json={"from": "offset:99"})
    assert beyond.json()["code"] == "offset_out_of_range"


@pytest.mark.medium
def test_a_seek_does_not_count_the_backlog_of_a_deleted_topic(world):
    world.add_queue()
    assert world.request("DELETE", f"topics/{world.name}").is_success
    path = f"subscriptions/{world.name}:seek?dry_run=true"
    assert summary(world.post(path, json={"from": "latest"})) == []


@pytest.mark.medium
def test_a_filtered_purge_counts_the_matching_dead_letters(world):
    world.add_dead_letters()
    letters = world.ok("GET", "subscriptions/NAME/dead-letters")["messages"]
    path = f"subscriptions/{world.name}:purge-dead-letters?dry_run=true"
    selected = world.post(path, json={"filter": {"ids": [one["id"] for one in letters[:2]]}})
    assert summary(selected) == [("delete", "subscription", 2)]
    assert summary(world.post(path, json={"filter": {"cause": "max_attempts"}})) == []


@pytest.mark.medium
def test_an_earlier_expiry_says_when_schedules_stop(world):
    world.add_schedule()
    path = f"users/{world.name}?dry_run=true"
    assert summary(world.patch(path, json={"monitor": True})) == []
    expiring = world.patch(path, json={"expires": "2999-01-01T00:00:00Z"})
    assert summary(expiring) == STOPPED
    assert all(" at 2999-01-01T00:00:00Z (in " in one for one in texts(expiring))


@pytest.mark.medium
def test_many_effects_and_odd_names_fit_the_header(world):
    world.add_queue()
    for number in range(10):
        world.ok(
            "POST",
            f"consumer-groups/%E2%82%AC,{number}/offsets:reset",
            to="earliest",
            topic=world.name,
        )
    response = world.post(f"topics/{world.name}:purge")
    header = response.headers.get_list("sprawl-warning", split_commas=True)
    assert (len(header), header[-1]) == (6, "and 8 more effects")
    assert "€,9" in {one["name"] for one in response.json()["effects"]}


@pytest.mark.medium
def test_the_legacy_api_rejects_a_dry_run_instead_of_ignoring_it(world):
    world.add_queue()
    state = world.state()
    for path in ("subscribe", "consumer-groups"):
        assert world.delete(f"{world.node.url}/{path}/{world.name}?dry_run=true").status_code == 400
    assert world.state() == state
