"""Misuses of the client that type checkers must reject. Each is marked with an "ignore" comment.

`make check` runs mypy and pyright on this file. Both report an unnecessary "ignore" as an error, so
the check fails if a mistake goes undetected.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvorum import (
    AsyncClient,
    AsyncTransaction,
    Client,
    Delete,
    Entry,
    Get,
    Key,
    Put,
    Transaction,
)
from kvorum import Clinet as Misspelled  # type: ignore[attr-defined]
from kvorum.recipes import AsyncQueue, Barrier, Queue

misspelled: object = Misspelled  # pyright: ignore[reportUnknownVariableType]


# --- keys and ranges ----------------------------------------------------------------------------


def check_key_arguments(db: Client) -> None:
    db.get()  # type: ignore[call-overload]
    db.get(prefix="a")  # type: ignore[call-overload]
    db.range("a")  # type: ignore[call-overload]
    db.range(prefix="a", start="a", end="b")  # type: ignore[call-overload]
    db.range(start="a")  # type: ignore[call-overload]
    db.count("a")  # type: ignore[call-overload]
    db.delete()  # type: ignore[call-overload]
    db.delete("a", prefix="a")  # type: ignore[call-overload]
    db.delete(end="b")  # type: ignore[call-overload]
    db.watch("a", prefix="a")  # type: ignore[call-overload]
    Get()  # type: ignore[call-overload]
    Delete("a", prefix="a")  # type: ignore[call-overload]


# --- optional results ---------------------------------------------------------------------------


def check_optional_results(db: Client) -> None:
    print(db.get("a").text)  # type: ignore[union-attr]
    db.commit(Put("a", "b"), when=db.get("a"))  # type: ignore[arg-type]
    for change in db.watch("a"):
        print(change.entry.text)  # type: ignore[union-attr]
    for leader in db.leaders("a"):
        print(leader.text)  # type: ignore[union-attr]


def check_get_with_default(db: Client) -> str:
    """With a default, `get` never returns None."""
    return db.get("a", default="").text


# --- writes -------------------------------------------------------------------------------------


def check_write_arguments(db: Client, entry: Entry) -> None:
    db.put("a")  # type: ignore[call-arg]
    db.put("a", 1)  # type: ignore[arg-type]
    db.put("a", "b", ttl=0.5)  # type: ignore[arg-type]
    db.put("a", "b", tll=5)  # type: ignore[call-arg]
    db.put_many(["a", "b"])  # type: ignore[list-item]
    db.put_many({"a": 1})  # type: ignore[arg-type]
    entry.value = b""  # type: ignore[misc]
    with db.mirror() as mirror:
        mirror["a"] = entry  # type: ignore[index]


# --- conditions and operations ------------------------------------------------------------------


def check_txn_conditions(db: Client, key: Key) -> None:
    db.commit(Put("a", "b"), when=key.version == "1")  # type: ignore[arg-type]
    db.commit(Put("a", "b"), when=key.value > 1)  # type: ignore[operator]
    db.commit(Put("a", "b"), when=key.value)  # type: ignore[arg-type]
    db.commit(Put("a", "b"), when=True)  # type: ignore[arg-type]
    db.commit(Put("a", "b"), when="a")  # type: ignore[arg-type]
    db.commit("a")  # type: ignore[arg-type]
    db.commit(Put("a", "b"), otherwise="a")  # type: ignore[arg-type]


def check_condition_is_not_bool(key: Key) -> None:
    """A condition cannot be used as a bool, because only the server can evaluate it.

    Only pyright reports this mistake. mypy just treats the code that follows as unreachable.
    """
    if key.missing:  # pyright: ignore[reportGeneralTypeIssues]
        print("never")


# --- functions for `transact` -------------------------------------------------------------------


def add_to_key(tx: Transaction, key: str, amount: int) -> int:
    total = int(tx.get(key, default="0").text) + amount
    tx.put(key, str(total))
    return total


async def add_to_key_async(tx: AsyncTransaction, key: str, amount: int) -> int:
    total = int((await tx.get(key, default="0")).text) + amount
    tx.put(key, str(total))
    return total


def check_transact_signatures(db: Client) -> None:
    total: int = db.transact(add_to_key, "a", 1)
    text: str = db.transact(add_to_key, "a", 1)  # type: ignore[assignment]
    db.transact(add_to_key, "a", "1")  # type: ignore[arg-type]
    db.transact(add_to_key, "a")  # type: ignore[call-arg]
    db.transact(add_to_key, "a", amuont=1)  # type: ignore[call-arg]
    db.transact(add_to_key_async, "a", 1)  # type: ignore[arg-type,unused-coroutine]
    print(total, text)


# --- async and blocking -------------------------------------------------------------------------


async def check_async_blocking_mixups(db: AsyncClient, blocking: Client) -> None:
    db.put("a", "b")  # type: ignore[unused-coroutine]
    print(db.get("a", default="").text)  # type: ignore[attr-defined]
    await db.transact(add_to_key, "a", 1)  # type: ignore[arg-type]
    total: int = await db.transact(add_to_key_async, "a", 1)
    await blocking.put("a", "b")  # type: ignore[misc]
    await db.range()  # type: ignore[misc]
    for _ in db.range():  # type: ignore[attr-defined]
        pass
    with db.lock("a"):  # type: ignore[attr-defined]
        print(total)
    async with blocking.lock("a"):  # type: ignore[attr-defined]
        pass


# --- locks, settings and permissions ------------------------------------------------------------


def check_lock_types(db: Client) -> None:
    lock = db.lock("a")
    db.put("a", "b", lease=lock)  # type: ignore[arg-type]
    with lock as handle:
        db.put("a", "b", lease=handle)
        handle.held = True  # type: ignore[misc]
    db.lock("a", 5)  # type: ignore[call-arg]


def check_client_and_auth_arguments(db: Client) -> None:
    Client(2379)  # type: ignore[arg-type]
    Client("127.0.0.1", port=2379)  # type: ignore[call-arg]
    db.auth.grant_permission("role", "rw", "a")  # type: ignore[call-overload]
    db.auth.add_user("ada")  # type: ignore[call-arg]


# --- recipes ------------------------------------------------------------------------------------


def check_recipe_types(db: Client, async_db: AsyncClient) -> None:
    Barrier(db, "a")  # type: ignore[call-arg]
    Queue(async_db, "a")  # type: ignore[arg-type]
    AsyncQueue(db, "a")  # type: ignore[arg-type]
    Queue(db, "a").put(1)  # type: ignore[arg-type]
    with Queue(db, "a").take() as job:
        job.attempt = 1  # type: ignore[misc]


# --- typed values -------------------------------------------------------------------------------


@dataclass
class User:
    name: str


def check_typed_client(db: Client) -> None:
    users = db.typed(User)
    users.put("ada", User("Ada"))
    users.put("ada", 1)  # type: ignore[arg-type]
    users.put("ada", b"")  # type: ignore[arg-type]
    db.put("ada", User("Ada"))  # type: ignore[arg-type]
    print(users.get("ada", default=User("")).value.name)
    print(users.get("ada", default=User("")).value.age)  # type: ignore[attr-defined]
    print(db.get("ada", default="").value.name)  # type: ignore[attr-defined]
    for change in users.watch():
        print(change.entry and change.entry.value.name)
    with users.mirror() as mirror:
        print(mirror["ada"].value.name)
    entries = users.commit(Put("ada", User("Ada")), Get("bob"), when=Key("ada").missing).found
    print(entries["bob"].value.name)
    users.commit(Put("ada", 1))  # type: ignore[arg-type]


def rename_user(tx: Transaction[User], key: str, name: str) -> None:
    tx.put(key, User(name))


def check_typed_transact(db: Client) -> None:
    db.typed(User).transact(rename_user, "ada", "Ada")
    db.transact(rename_user, "ada", "Ada")  # type: ignore[arg-type]
