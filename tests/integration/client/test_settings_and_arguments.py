"""Tests for client settings, and for the errors caused by invalid settings and arguments."""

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

from harness.certificates import CertificateAuthority, replace_cert_files, write_atomically
from harness.free_ports import free_port
from harness.hide_nonportable_apis import PORTABLE_MODE
from harness.member_process import MemberFactory
from kvorum import AsyncClient, Client, InvalidRequest, Key, Put, Unavailable
from kvorum.client.blocking.managed_resource import ManagedResource
from kvorum.recipes import Barrier, Queue, ReadWriteLock, Semaphore

FULL_URL = "etcd://ada:se%2Fcret@a:1,b/config/%C3%BC/?timeout=2"


def test_all_settings_fit_into_one_url() -> None:
    for client_type in (Client, AsyncClient):
        view = client_type(FULL_URL)._view
        settings = view.session.settings
        assert list(map(str, settings.urls)) == ["http://a:1", "http://b:2379"]
        assert (settings.user, settings.password) == ("ada", "se/cret")
        assert view.namespace.to_client_key("config/ü/theme".encode()) == "theme"
        assert view.timeout == 2
    overridden = Client(FULL_URL, user="bob", password="x", timeout=3)._view
    assert (overridden.session.settings.user, overridden.session.settings.password) == ("bob", "x")
    assert overridden.timeout == 3


@pytest.mark.parametrize("endpoints", [("a:1", "b:1"), ("a:1,b:1",), (["a:1", "b:1"],)])
def test_endpoints_can_be_strings_or_lists(endpoints: tuple[str]) -> None:
    urls = Client(*endpoints)._view.session.settings.urls
    assert list(map(str, urls)) == ["http://a:1", "http://b:1"]


def test_settings_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", FULL_URL)
    assert Client()._view.session.settings.user == "ada"
    assert not Client("a:1")._view.session.settings.user


@pytest.mark.parametrize(
    ("user", "password", "login"),
    [("a:b", "", ("a", "b")), ("a:b", "c", ("a:b", "c")), ("a", "c", ("a", "c"))],
)
def test_credentials_in_environment_are_parsed_like_etcdctl(
    monkeypatch: pytest.MonkeyPatch, user: str, password: str, login: tuple[str, str]
) -> None:
    monkeypatch.setenv("ETCDCTL_USER", user)
    monkeypatch.setenv("ETCDCTL_PASSWORD", password)
    settings = Client()._view.session.settings
    assert (settings.user, settings.password) == login


def enter_resource(make_resource: Callable[[Client], ManagedResource[Any]]) -> None:
    with Client("a:1") as db, make_resource(db):
        pass


INVALID_CALLS: dict[str, tuple[Callable[[], object], str]] = {
    "separate port": (lambda: Client("localhost", 2379), "text, such as 'localhost:2379'"),
    "a number as a value": (lambda: Client("a:1").put("a", 1), "must be text or bytes"),
    "a number as a key": (lambda: Client("a:1").get(1), "must be text or bytes"),
    "an unknown setting": (lambda: Client("etcd://a:1/?ttl=2"), "in the URL: ttl"),
    "string ttl": (lambda: Client("a:1").put("a", "", ttl="5"), "must be a whole"),
    "zero ttl": (lambda: Put("a", "", ttl=0), "ttl must be at least 1, not 0"),
    "fractional ttl": (
        lambda: enter_resource(lambda db: db.lease(ttl=0.5)),
        "must be a whole number",
    ),
    "string lease": (lambda: Client("a:1").put("a", "", lease="l"), "lease= accepts a lease"),
    "a revision as text": (lambda: Client("a:1").get("a", revision="7"), "must be a whole"),
    "a revision below 0": (lambda: Client("a:1").get("a", revision=-1), "must be at least 0"),
    "numeric default": (lambda: Client("a:1").get("a", default=0), "must be text"),
    "a limit as text": (lambda: next(Client("a:1").range(limit="9")), "must be a whole number"),
    "string after": (lambda: Client("a:1").watch(after="7"), "must be a whole number"),
    "timedelta timeout": (lambda: Client("a:1", timeout=timedelta(1)), "must be a number"),
    "bad URL timeout": (lambda: Client("etcd://a:1/?timeout=long"), "must be a number"),
    "string timeout": (
        lambda: enter_resource(lambda db: db.lock("a", timeout="5")),
        "timeout must be a num",
    ),
    "numeric leader value": (
        lambda: enter_resource(lambda db: db.lead("a", value=1)),
        "must be text",
    ),
    "string callback": (
        lambda: Client("a:1").lock("a", on_lost="stop"),
        "on_lost must be a function",
    ),
    "NaN timeout": (
        lambda: enter_resource(lambda db: db.lock("a", timeout=nan)),
        "timeout must be 0 or",
    ),
    "negative timeout": (
        lambda: enter_resource(lambda db: db.lock("a", timeout=-1)),
        "timeout must be",
    ),
    "negative semaphore timeout": (
        lambda: enter_resource(lambda db: Semaphore(db, "a", 1).take(timeout=-1)),
        "timeout must be 0 or more",
    ),
    "infinite timeout": (
        lambda: Client("a:1").with_options(timeout=inf),
        "timeout must be above 0",
    ),
    "huge timeout": (
        lambda: Client("a:1", timeout=2**70),
        "timeout must be .* less than 292 years",
    ),
    "huge ttl": (lambda: Client("a:1").put("a", "", ttl=2**70), "ttl must be at most 92"),
    "huge lease ID": (lambda: Client("a:1").put("a", "", lease=2**70), "lease must be at most 92"),
    "huge revision": (lambda: Client("a:1").get("a", revision=2**63), "must be at most 92"),
    "huge after": (lambda: Client("a:1").watch(after=2**63 - 1), "after must be at most 92.*806"),
    "huge version": (lambda: Key("a").version == 2**63, "version must be at most 92"),
    "huge member ID": (
        lambda: Client("a:1").cluster.defragment(2**64),
        "member must be at most 184",
    ),
    "None as watch key": (lambda: Client("a:1").watch(None), "pass a key"),
    "None as prefix": (lambda: Client("a:1").count(prefix=None), "pass a key"),
    "None as range start": (lambda: Client("a:1").range(start=None), "pass a key"),
    "text as a pair": (lambda: Client("a:1").put_many(["xy"]), r"expected a \(key, value\) pair"),
    "a list of dictionaries": (
        lambda: Client("a:1").put_many([{"a": "1", "b": "2"}]),
        r"expected a \(key, value\) pair",
    ),
    "text as jobs": (lambda: Queue(Client("a:1"), "a").put_many("xy"), "must be a list"),
    "None as queue name": (lambda: Queue(Client("a:1"), None), "must be text, not NoneType"),
    "bytes barrier name": (lambda: Barrier(Client("a:1"), b"b", 2), "must be text, not bytes"),
    "None as semaphore name": (lambda: Semaphore(Client("a:1"), None, 2), "must be text"),
    "None as lock name": (lambda: ReadWriteLock(Client("a:1"), None), "must be text"),
    "keys without values": (
        lambda: Client("a:1").put_many(["a"]),
        r"expected a \(key, value\) pair",
    ),
    "None as otherwise": (lambda: Client("a:1").commit(otherwise=None), "must be a Put"),
    "a number in a condition": (lambda: Key(1), "must be text or bytes"),
    "no new password": (lambda: Client("a:1").auth.change_password("a", None), "must be text"),
    "a password as bytes": (lambda: Client("a:1", password=b"secret"), "must be text"),
    "string member ID": (lambda: Client("a:1").cluster.defragment("m1"), "must be a whole"),
    "a list of peer URLs": (lambda: Client("a:1").cluster.add_member(["a"]), "must be text"),
    "a file as a context": (lambda: Client("https://a:1", tls="ca"), "must be an ssl.SSL"),
    "invalid port": (lambda: Client("http://ada:secret@a:b"), "host:port"),
    "a missing file": (lambda: Client("https://a:1", cacert="/missing"), "/missing"),
}


@pytest.mark.parametrize("case", INVALID_CALLS)
def test_invalid_argument_is_reported_without_revealing_password(case: str) -> None:
    call, message = INVALID_CALLS[case]
    with pytest.raises((TypeError, ValueError, InvalidRequest), match=message) as exc_info:
        call()
    assert "secret" not in str(exc_info.value)


@pytest.mark.realtime
def test_member_id_can_be_any_uint64() -> None:
    with Client(f"127.0.0.1:{free_port()}", timeout=0.1) as db, pytest.raises(Unavailable):
        db.cluster.remove_member(2**64 - 1)


def test_snapshot_overwrites_only_regular_files(tmp_path: Path) -> None:
    """A pipe or device is rejected before the client contacts any server."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with Client("127.0.0.1:1") as db, pytest.raises(FileExistsError, match="not a regular file"):
        db.cluster.snapshot(pipe)
    assert list(tmp_path.iterdir()) == [pipe]
    assert pipe.is_fifo()


def test_repr_hides_password() -> None:
    db = Client("http://ada:secret@a:1").namespace("config/")
    assert repr(db) == "<Client of http://a:1, 'config/'>"
    assert "secret" not in repr(db._view.session.settings)
    assert "Client" in dir(import_module("kvorum"))


@pytest.mark.slow
def test_certificates_are_reloaded_when_files_change(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    ca = CertificateAuthority(tmp_path / "old")
    server_cert, client_cert = ca.issue("server"), ca.issue("ada")
    url = f"https://127.0.0.1:{free_port()}"

    member = members(kvorum).add_tls_listener(url, server_cert, ca.ca_file)

    @contextmanager
    def run_member() -> Iterator[None]:
        member.start()
        yield
        member.stop()

    def get_async(**options: Any) -> object:
        async def get_key() -> object:
            async with AsyncClient(url, **options) as db:
                return await db.get("a")

        return asyncio.run(get_key())

    with Client(
        url, cacert=ca.ca_file, cert=client_cert.cert, key=client_cert.key, timeout=60
    ) as client:
        with run_member():
            client.put("a", "old")
            for get_key in (lambda **options: Client(url, **options).get("a"), get_async):
                with pytest.raises(Unavailable, match="requires a client certificate"):
                    get_key(cacert=ca.ca_file, timeout=60)
                with pytest.raises(Unavailable, match="does not trust the CA of the server's"):
                    get_key(cert=client_cert.cert, key=client_cert.key, timeout=60)
        new_ca = CertificateAuthority(tmp_path / "new")
        replace_cert_files(server_cert, new_ca.issue("server"))
        replace_cert_files(client_cert, new_ca.issue("ada"))
        write_atomically(ca.ca_file, Path(new_ca.ca_file).read_bytes())
        with run_member():
            client.put("a", "new")


@pytest.fixture
def clean_env(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> pytest.MonkeyPatch:
    """Point ``KVORUM_DIR`` at an empty directory, and unset etcdctl's environment variables."""
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KVORUM_DIR", str(tmp_path))
    return monkeypatch


def test_settings_are_read_from_member_directory(
    clean_env: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def resolve_settings(**arguments: str) -> tuple[str, str, str]:
        settings = Client(**arguments)._view.session.settings
        return str(settings.urls[0]), settings.user, settings.password

    with pytest.raises(
        InvalidRequest, match=f"KVORUM_DIR is set, but {tmp_path} has no kvorumctl.env"
    ):
        Client()
    (tmp_path / "kvorumctl.env").write_text("ETCDCTL_USER=kvorum\nETCDCTL_ENDPOINTS=\n")
    with pytest.raises(InvalidRequest, match="has no ETCDCTL_ENDPOINTS"):
        Client()
    text = "ETCDCTL_ENDPOINTS=a:1\nETCDCTL_USER=kvorum\nETCDCTL_PASSWORD=secret\n"
    (tmp_path / "kvorumctl.env").write_text(text)
    assert resolve_settings() == ("http://a:1", "kvorum", "secret")
    assert resolve_settings(user="ada") == ("http://a:1", "ada", "")
    clean_env.setenv("ETCDCTL_ENDPOINTS", "a:1")
    assert resolve_settings() == ("http://a:1", "", "")


def check_endpoints(env: pytest.MonkeyPatch, accepted: list[str], refused: list[str]) -> None:
    for endpoints in accepted:
        env.setenv("ETCDCTL_ENDPOINTS", endpoints)
        Client().close()
    for endpoints in refused:
        env.setenv("ETCDCTL_ENDPOINTS", endpoints)
        with pytest.raises(InvalidRequest, match="unset one of the two variables") as caught:
            Client()
        assert "hunter2" not in str(caught.value)


def test_endpoints_must_belong_to_cluster_in_member_directory(
    clean_env: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    check_endpoints(clean_env, accepted=["other:1"], refused=[])  # there is no member yet
    file = tmp_path / "kvorumctl.env"
    file.write_text("ETCDCTL_ENDPOINTS=http://a:2379\nKVORUM_MEMBERS=http://b:1,http://c:1\n")
    check_endpoints(
        clean_env,
        accepted=["http://a:2379", "a", "new:1, c:1", "etcd://ada:x@b:1/app/"],
        refused=["a:1", "other:2379", "etcd://ada:hunter2@other:1"],
    )


@pytest.mark.skipif(PORTABLE_MODE, reason="a local store needs Unix")
def test_endpoints_must_belong_to_local_store_in_member_directory(
    clean_env: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "local.id").touch()
    file = tmp_path / "kvorumctl.env"
    file.write_text("ETCDCTL_ENDPOINTS=unix:///volume/run/kvorum.sock\n")
    clean_env.chdir(tmp_path)
    check_endpoints(
        clean_env,
        accepted=["unix:///volume/run/kvorum.sock", "unix://run/kvorum.sock"],
        refused=["a:2379", "unix://other/run/kvorum.sock"],
    )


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
def test_conflicting_or_unsupported_settings_are_rejected(
    clean_env: pytest.MonkeyPatch, endpoints: list[str], arguments: dict[str, str], variable: str
) -> None:
    clean_env.delenv("KVORUM_DIR")
    clean_env.setenv(variable or "UNRELATED", "no")
    with pytest.raises(ValueError, match=variable or None):
        Client(*endpoints, **arguments)
