"""Log files bypass the page cache only while commits are large and reads are few."""

from sprawl.limits import MIB
from sprawl.log.store.files.write_policy import WritePolicy

FILE_BYTES = 64 * MIB


def policy_after(*extent_sizes: int) -> WritePolicy:
    policy = WritePolicy(FILE_BYTES)
    for size in extent_sizes:
        policy.record_append(size)
    return policy


def test_only_sustained_large_commits_select_direct_io() -> None:
    assert not policy_after().choose_direct_io()
    assert not policy_after(*[4 * MIB] * 8).choose_direct_io()
    assert policy_after(*[3 * MIB] * 32).choose_direct_io()
    assert not policy_after(*[3 * MIB] * 32, *[MIB] * 32).choose_direct_io()


def test_direct_io_continues_until_commits_are_half_as_large() -> None:
    policy, choices = policy_after(), []
    for size in (MIB, 2 * MIB, MIB, MIB - 1, MIB):
        for _ in range(32):
            policy.record_append(size)
        choices.append(policy.choose_direct_io())
    assert choices == [False, True, True, False, False]


def test_a_lagging_consumer_keeps_the_next_files_buffered() -> None:
    policy = policy_after(*[3 * MIB] * 32)
    policy.record_read(MIB)
    assert policy.choose_direct_io()
    policy.record_read(FILE_BYTES // 2)
    assert [policy.choose_direct_io() for _ in range(17)] == [False] * 16 + [True]


def test_data_that_will_be_uploaded_is_always_buffered() -> None:
    policy = policy_after(*[3 * MIB] * 32)
    policy.expects_reads = True
    assert not any(policy.choose_direct_io() for _ in range(40))
