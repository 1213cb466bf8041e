"""Key derivation and secret rotation."""

from sprawl.security import KeyRing


def test_keys_differ_by_purpose_and_context() -> None:
    ring = KeyRing([b"one"])
    keys = {ring.derive(*of)[0] for of in ((b"a",), (b"ab",), (b"a", b"b"), (b"b",))}
    assert len(keys) == 4
    assert {len(key) for key in keys} == {32}


def test_new_secret_is_primary_and_the_old_one_is_still_accepted() -> None:
    old, new = KeyRing([b"old"]), KeyRing([b"new", b"old"])
    assert new.derive(b"a")[1:] == old.derive(b"a")
    assert new.derive(b"a")[0] not in old.derive(b"a")


def test_empty_ring_reports_that_it_has_no_secret() -> None:
    assert not KeyRing().is_secret
    assert KeyRing([b"one"]).is_secret
    assert KeyRing().derive(b"a") != KeyRing([b"one"]).derive(b"a")
