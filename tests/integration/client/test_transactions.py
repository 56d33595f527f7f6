"""Transactions: writes that are known, and writes that depend on what was read."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Busy, Client, Delete, Get, Key, Put, Transaction


def test_a_seat_is_booked_once(db: Client) -> None:
    seat = Key("seat/12")
    db.put("user/ada", "active")
    when = [seat.missing, Key("user/ada").value == "active"]
    booked = db.commit(Put(seat, "ada"), when=when, otherwise=Get(seat))
    assert booked
    assert booked.revision == db.get(seat, default="").mod_revision
    again = db.commit(Put(seat, "bob"), when=when, otherwise=Get(seat))
    assert not again
    assert again.found["seat/12"].text == "ada"


def test_every_condition_is_judged_by_the_server(db: Client) -> None:
    key = Key("k")
    created = db.put(key, "b")
    changed = db.put(key, "b")
    with db.lease(ttl=60) as lease:
        db.put("leased", "", lease=lease)
        true = [
            key.exists,
            Key("none").missing,
            key.value == "b",
            key.value != b"c",
            key.value < "c",
            key.value > "a",
            key.version == 2,
            key.create_revision == created,
            key.mod_revision > created,
            key.mod_revision == changed,
            Key("leased").lease == lease.id,
        ]
        assert db.commit(when=true)
    false = [key.missing, key.value == "c", key.version > 2, Key("none").value != "x"]
    for condition in false:
        assert not db.commit(when=condition), condition


def test_what_is_no_condition(db: Client) -> None:
    for wrong in (True, None, [True]):
        with pytest.raises(TypeError, match="when= accepts conditions"):
            db.commit(when=wrong)  # type: ignore[call-overload, arg-type]


def test_a_condition_has_no_truth_here() -> None:
    with pytest.raises(TypeError, match="only the server knows"):
        bool(Key("a").missing)
    with pytest.raises(TypeError, match="cannot be compared"):
        Key("a").version == "1"  # type: ignore[comparison-overlap]  # noqa: B015
    assert repr(Key("a").version > 3) == "Key('a').version > 3"


def test_an_entry_guards_what_was_read(db: Client) -> None:
    hits = db.get("hits", default="0")
    assert db.commit(Put("hits", "1"), when=hits)
    assert not db.commit(Put("hits", "2"), when=hits)
    hits = db.get("hits", default="0")
    assert db.commit(Put("hits", "2"), when=hits)


def test_steps_are_done_in_their_order(db: Client) -> None:
    db.put_many([("a/1", "x"), ("a/2", "x")])
    done = db.commit(Get(prefix="a/"), Delete(prefix="a/"), Put("b", "new"), Get("b"))
    assert sorted(done.found) == ["a/1", "a/2", "b"]
    assert done.deleted == 2
    assert [entry.text for entry in db.range()] == ["new"]


def test_steps_may_have_a_lifetime(db: Client) -> None:
    assert db.commit(Put("a", "", ttl=60), Put("b", ""), Put("c", "", ttl=70))
    a, b, c = (entry.lease for entry in db.range())
    assert a
    assert c
    assert not b
    with pytest.raises(ValueError, match="every key"):
        db.commit(Delete(prefix=""))


def transfer(tx: Transaction, source: str, target: str, amount: int) -> None:
    for account, change in (source, -amount), (target, amount):
        tx.put(account, str(int(tx.get(account, default="0").text) + change))


def test_transfers_of_many_threads_lose_nothing(db: Client) -> None:
    def work(_: int) -> None:
        for _ in range(10):
            db.transact(transfer, "ada", "bob", 1)

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(work, range(5)))
    assert {entry.key: entry.text for entry in db.range()} == {"ada": "-50", "bob": "50"}


def test_a_transaction_sees_one_revision_and_its_own_writes(db: Client) -> None:
    db.put_many([("a", "1"), ("b", "1")])
    seen = []

    def read(tx: Transaction) -> None:
        first = tx.get("a", default="")
        if len(seen) < 2:
            db.put_many([("a", "2"), ("b", "2")])
        seen.append((first.text, tx.get("b", default="").text))
        tx.put("c", "own")
        seen.append(("c", tx.get("c", default="").text))
        tx.delete("a")
        assert tx.get("a") is None

    db.transact(read)
    assert seen == [("1", "1"), ("c", "own"), ("2", "2"), ("c", "own")]
    assert db.get("a") is None


def test_a_transaction_gives_up_when_others_are_always_quicker(db: Client) -> None:
    def never(tx: Transaction) -> None:
        tx.get("a")
        db.put("a", "")
        tx.put("b", "")

    with pytest.raises(Busy):
        db.with_options(timeout=0.2).transact(never)
