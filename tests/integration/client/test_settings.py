"""What a client is told when it is made, and what it says when that cannot be meant."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from math import inf, nan
from pathlib import Path
from typing import Any

import pytest

from kvorum import AsyncClient, Client, Key, Put, Refused, Unavailable
from kvorum.client.blocking.held import Held
from kvorum.recipes import Barrier, Queue, ReadWriteLock, Semaphore
from tests.harness.certificates import Authority, put, replace
from tests.harness.member import MemberFactory
from tests.harness.ports import free_port

URL = "etcd://ada:se%2Fcret@a:1,b/config/%C3%BC/?timeout=2"


def test_all_settings_fit_into_one_url() -> None:
    for kind in (Client, AsyncClient):
        view = kind(URL)._view
        settings = view.session.settings
        assert list(map(str, settings.urls)) == ["http://a:1", "http://b:2379"]
        assert (settings.user, settings.password) == ("ada", "se/cret")
        assert view.space.name("config/ü/theme".encode()) == "theme"
        assert view.timeout == 2
    given = Client(URL, user="bob", password="x", timeout=3)._view
    assert (given.session.settings.user, given.session.settings.password) == ("bob", "x")
    assert given.timeout == 3


@pytest.mark.parametrize("endpoints", [("a:1", "b:1"), ("a:1,b:1",), (["a:1", "b:1"],)])
def test_endpoints_are_texts_or_lists(endpoints: tuple[str]) -> None:
    urls = Client(*endpoints)._view.session.settings.urls
    assert list(map(str, urls)) == ["http://a:1", "http://b:1"]


def test_settings_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", URL)
    assert Client()._view.session.settings.user == "ada"
    assert not Client("a:1")._view.session.settings.user


@pytest.mark.parametrize(
    ("user", "password", "login"),
    [("a:b", "", ("a", "b")), ("a:b", "c", ("a:b", "c")), ("a", "c", ("a", "c"))],
)
def test_a_login_in_the_environment_means_what_it_means_to_etcdctl(
    monkeypatch: pytest.MonkeyPatch, user: str, password: str, login: tuple[str, str]
) -> None:
    monkeypatch.setenv("ETCDCTL_USER", user)
    monkeypatch.setenv("ETCDCTL_PASSWORD", password)
    settings = Client()._view.session.settings
    assert (settings.user, settings.password) == login


def held(take: Callable[[Client], Held[Any]]) -> None:
    with Client("a:1") as db, take(db):
        pass


MISTAKES: dict[str, tuple[Callable[[], object], str]] = {
    "a port on its own": (lambda: Client("localhost", 2379), "text, such as 'localhost:2379'"),  # type: ignore[arg-type]
    "a number as a value": (lambda: Client("a:1").put("a", 1), "must be text or bytes"),  # type: ignore[arg-type]
    "a number as a key": (lambda: Client("a:1").get(1), "must be text or bytes"),  # type: ignore[call-overload]
    "an unknown setting": (lambda: Client("etcd://a:1/?ttl=2"), "in the URL: ttl"),
    "a time to live as text": (lambda: Client("a:1").put("a", "", ttl="5"), "must be a whole"),  # type: ignore[arg-type]
    "no time to live": (lambda: Put("a", "", ttl=0), "ttl must be at least 1, not 0"),
    "half a second": (lambda: held(lambda db: db.lease(ttl=0.5)), "must be a whole number"),  # type: ignore[arg-type]
    "a lease's name": (lambda: Client("a:1").put("a", "", lease="l"), "lease= accepts a lease"),  # type: ignore[arg-type]
    "a revision as text": (lambda: Client("a:1").get("a", revision="7"), "must be a whole"),  # type: ignore[call-overload]
    "a revision below 0": (lambda: Client("a:1").get("a", revision=-1), "must be at least 0"),
    "a default that is no value": (lambda: Client("a:1").get("a", default=0), "must be text"),  # type: ignore[call-overload]
    "a limit as text": (lambda: next(Client("a:1").range(limit="9")), "must be a whole number"),  # type: ignore[call-overload]
    "a start as text": (lambda: Client("a:1").watch(after="7"), "must be a whole number"),  # type: ignore[call-overload]
    "a difference of times": (lambda: Client("a:1", timeout=timedelta(1)), "must be a number"),  # type: ignore[arg-type]
    "a time in words": (lambda: Client("etcd://a:1/?timeout=long"), "must be a number"),
    "a wait as text": (lambda: held(lambda db: db.lock("a", timeout="5")), "timeout must be a num"),  # type: ignore[arg-type]
    "a leader's number": (lambda: held(lambda db: db.lead("a", value=1)), "must be text"),  # type: ignore[arg-type]
    "the name of a function": (
        lambda: Client("a:1").lock("a", on_lost="stop"),  # type: ignore[arg-type]
        "on_lost must be a function",
    ),
    "a lock for ever": (lambda: held(lambda db: db.lock("a", timeout=nan)), "timeout must be 0 or"),
    "a wait into the past": (lambda: held(lambda db: db.lock("a", timeout=-1)), "timeout must be"),
    "a wait for a place": (
        lambda: held(lambda db: Semaphore(db, "a", 1).take(timeout=-1)),  # type: ignore[arg-type, return-value]
        "timeout must be 0 or more",
    ),
    "no end": (lambda: Client("a:1").with_options(timeout=inf), "timeout must be above 0"),
    "aeons": (lambda: Client("a:1", timeout=2**70), "timeout must be .* less than 292 years"),
    "a long life": (lambda: Client("a:1").put("a", "", ttl=2**70), "ttl must be at most 92"),
    "a long number": (lambda: Client("a:1").put("a", "", lease=2**70), "lease must be at most 92"),
    "a far revision": (lambda: Client("a:1").get("a", revision=2**63), "must be at most 92"),
    "a far start": (lambda: Client("a:1").watch(after=2**63 - 1), "after must be at most 92.*806"),
    "a far condition": (lambda: Key("a").version == 2**63, "version must be at most 92"),
    "a far member": (
        lambda: Client("a:1").cluster.defragment(2**64),
        "member must be at most 184",
    ),
    "a watch of None": (lambda: Client("a:1").watch(None), "pass a key"),  # type: ignore[call-overload]
    "a prefix of None": (lambda: Client("a:1").count(prefix=None), "pass a key"),  # type: ignore[call-overload]
    "a range from None": (lambda: Client("a:1").range(start=None), "pass a key"),  # type: ignore[call-overload]
    "text as a pair": (lambda: Client("a:1").put_many(["xy"]), r"expected a \(key, value\) pair"),  # type: ignore[list-item]
    "a list of dictionaries": (
        lambda: Client("a:1").put_many([{"a": "1", "b": "2"}]),  # type: ignore[list-item]
        r"expected a \(key, value\) pair",
    ),
    "text as jobs": (lambda: Queue(Client("a:1"), "a").put_many("xy"), "must be a list"),
    "a queue of None": (lambda: Queue(Client("a:1"), None), "must be text, not NoneType"),  # type: ignore[arg-type]
    "a barrier's bytes": (lambda: Barrier(Client("a:1"), b"b", 2), "must be text, not bytes"),  # type: ignore[arg-type]
    "a semaphore of None": (lambda: Semaphore(Client("a:1"), None, 2), "must be text"),  # type: ignore[arg-type]
    "a lock of None": (lambda: ReadWriteLock(Client("a:1"), None), "must be text"),  # type: ignore[arg-type]
    "keys without values": (
        lambda: Client("a:1").put_many(["a"]),
        r"expected a \(key, value\) pair",
    ),  # type: ignore[list-item]
    "nothing otherwise": (lambda: Client("a:1").commit(otherwise=None), "must be a Put"),  # type: ignore[arg-type]
    "a number in a condition": (lambda: Key(1), "must be text or bytes"),  # type: ignore[arg-type]
    "no new password": (lambda: Client("a:1").auth.change_password("a", None), "must be text"),  # type: ignore[arg-type]
    "a password as bytes": (lambda: Client("a:1", password=b"secret"), "must be text"),  # type: ignore[arg-type]
    "a member's name": (lambda: Client("a:1").cluster.defragment("m1"), "must be a whole"),  # type: ignore[arg-type]
    "a list of peer URLs": (lambda: Client("a:1").cluster.add_member(["a"]), "must be text"),  # type: ignore[arg-type]
    "a file as a context": (lambda: Client("https://a:1", tls="ca"), "must be an ssl.SSL"),  # type: ignore[arg-type]
    "a wrong port": (lambda: Client("http://ada:secret@a:b"), "host:port"),
    "a missing file": (lambda: Client("https://a:1", cacert="/missing"), "/missing"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_told_without_a_password(mistake: str) -> None:
    make, said = MISTAKES[mistake]
    with pytest.raises((TypeError, ValueError, Refused), match=said) as told:
        make()
    assert "secret" not in str(told.value)


def test_a_member_may_have_any_number_of_64_bits() -> None:
    with Client(f"127.0.0.1:{free_port()}", timeout=0.1) as db, pytest.raises(Unavailable):
        db.cluster.remove_member(2**64 - 1)


def test_a_backup_takes_the_place_of_files_only(tmp_path: Path) -> None:
    """Not that of a device. No server is asked: there is none."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with Client("127.0.0.1:1") as db, pytest.raises(FileExistsError, match="not a regular file"):
        db.cluster.snapshot(pipe)
    assert list(tmp_path.iterdir()) == [pipe]
    assert pipe.is_fifo()


def test_what_is_shown_has_no_password() -> None:
    db = Client("http://ada:secret@a:1").namespace("config/")
    assert repr(db) == "<Client of http://a:1, 'config/'>"
    assert "secret" not in repr(db._view.session.settings)
    assert "Client" in dir(import_module("kvorum"))


@pytest.mark.slow
def test_certificates_are_taken_up_when_their_files_change(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "old")
    server, ada = authority.issue("server"), authority.issue("ada")
    url = f"https://127.0.0.1:{free_port()}"

    member = members(kvorum).also_at(url, server, authority.ca)

    @contextmanager
    def serve() -> Iterator[None]:
        member.start()
        yield
        member.stop()

    def ask_async(**more: Any) -> object:
        async def ask() -> object:
            async with AsyncClient(url, **more) as db:
                return await db.get("a")

        return asyncio.run(ask())

    with Client(url, cacert=authority.ca, cert=ada.cert, key=ada.key, timeout=60) as running:
        with serve():
            running.put("a", "old")
            for ask in (lambda **more: Client(url, **more).get("a"), ask_async):
                with pytest.raises(Unavailable, match="requires a client certificate"):
                    ask(cacert=authority.ca, timeout=60)
                with pytest.raises(Unavailable, match="does not trust the CA of the server's"):
                    ask(cert=ada.cert, key=ada.key, timeout=60)
        new = Authority(tmp_path / "new")
        replace(server, new.issue("server"))
        replace(ada, new.issue("ada"))
        put(authority.ca, Path(new.ca).read_bytes())
        with serve():
            running.put("a", "new")


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> pytest.MonkeyPatch:
    """``KVORUM_DIR`` is an empty directory, and etcdctl's variables are not set."""
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KVORUM_DIR", str(tmp_path))
    return monkeypatch


def test_the_directory_of_a_member(environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def connects(**arguments: str) -> tuple[str, str, str]:
        settings = Client(**arguments)._view.session.settings
        return str(settings.urls[0]), settings.user, settings.password

    with pytest.raises(Refused, match=f"KVORUM_DIR is set, but {tmp_path} has no kvorumctl.env"):
        Client()
    (tmp_path / "kvorumctl.env").write_text("ETCDCTL_USER=kvorum\nETCDCTL_ENDPOINTS=\n")
    with pytest.raises(Refused, match="has no ETCDCTL_ENDPOINTS"):
        Client()
    text = "ETCDCTL_ENDPOINTS=a:1\nETCDCTL_USER=kvorum\nETCDCTL_PASSWORD=secret\n"
    (tmp_path / "kvorumctl.env").write_text(text)
    assert connects() == ("http://a:1", "kvorum", "secret")
    assert connects(user="ada") == ("http://a:1", "ada", "")
    environment.setenv("ETCDCTL_ENDPOINTS", "b:1")
    assert connects() == ("http://b:1", "", "")


@pytest.mark.parametrize(
    ("endpoints", "arguments", "variable"),
    [
        ([[]], {}, ""),
        (["a:1"], {"password": "secret"}, ""),
        (["http://a:1"], {"cacert": "ca.pem"}, ""),
        (["etcd://a:1/one/", "etcd://b:1/two/"], {}, ""),
        (["ada:x@a:1,bob:y@b:1"], {}, ""),
        ([], {}, "ETCDCTL_DISCOVERY_SRV"),
        ([], {}, "ETCDCTL_INSECURE_TRANSPORT"),
    ],
)
def test_no_setting_is_ignored(
    environment: pytest.MonkeyPatch, endpoints: list[str], arguments: dict[str, str], variable: str
) -> None:
    environment.delenv("KVORUM_DIR")
    environment.setenv(variable or "UNRELATED", "no")
    with pytest.raises(ValueError, match=variable or None):
        Client(*endpoints, **arguments)
