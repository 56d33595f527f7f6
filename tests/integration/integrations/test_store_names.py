"""The names of stores that frameworks' settings accept."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvorum import Client
from kvorum.integrations.stores import (
    UNNAMED,
    connect,
    connect_shared,
    describe_store,
    resolve_store,
)
from kvorum.testing import Factory


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (None, UNNAMED),
        (" kvorum:/// ", UNNAMED),
        ("data", "kvorum://{cwd}/data"),
        (Path("a:b;c?d é"), "kvorum://{cwd}/a%3Ab%3Bc%3Fd%20%C3%A9"),
        ("kvorum:///srv/../shop data?prefix=a/", "kvorum:///shop%20data?prefix=a/"),
        ("etcd://u:p;q@a:1,b:2/shop/", "kvorum://u:p%3Bq@a:1,b:2/shop/"),
        ("etcds://a/?timeout=2&cacert=ca.pem", "kvorums://a/?timeout=2&cacert={cwd}/ca.pem"),
        ("a:1,b:2", "a:1,b:2"),
    ],
)
def test_name_is_made_absolute_once(
    name: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    resolved = resolve_store(name)
    assert resolved == expected.format(cwd=tmp_path)
    monkeypatch.chdir("/")
    assert resolve_store(resolved) == resolved


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("kvorum://./data", "absolute path"),
        ("kvorum://~/data", "absolute path"),
        ("kvorums:///data", "absolute path"),
        ("kvorum:///data?prefx=a", "unknown settings in the URL: prefx"),
        (7, "a directory, a URL or a client"),
    ],
)
def test_invalid_name_is_refused(name: str, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        resolve_store(name)


@pytest.mark.parametrize("password", ["hunter", "hun@ter", "hun/ter", "hun:ter?"])
@pytest.mark.parametrize("form", ["etcds://shop:{}@a:1,b:2/", "shop:{}@a:1", "https://shop:{}@a"])
def test_description_has_the_user_but_no_password(form: str, password: str) -> None:
    text = describe_store(resolve_store(form.format(password)))
    assert "shop:**@a" in text
    assert "hun" not in text
    assert "ter" not in text


@pytest.mark.realtime
def test_all_names_of_a_cluster_reach_the_same_keys(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.url) as db:
        url = f"kvorum://{member.endpoint}/shop/"
        for number, name in enumerate((url, url.replace("kvorum", "etcd"), db.namespace("shop/"))):
            with closing(connect(name, "part/")) as part:
                part.put(str(number), "")
        assert db.count(prefix="shop/part/") == 3
        with closing(connect_shared(url, "part/")) as shared:
            assert connect_shared(url, "part/") is shared
        with closing(connect_shared(url, "part/")) as reopened:
            assert reopened.count() == 3
