"""What is decided, and what a token says: nothing here touches a disk or a network."""

from __future__ import annotations

import os

import pytest

from kvorum.commands.up.attending import may_grow, outlook
from kvorum.commands.up.decide import MOST_QUOTA, choose_name, place, quota
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import folder_for
from kvorum.commands.up.main import parser
from kvorum.commands.up.tokens import NO_AUTHORITY, new_token, parse_token

HASH = bytes(range(16))


@pytest.mark.parametrize(
    ("listen", "advertise", "expected"),
    [
        ("0.0.0.0:2379", "", "https://10.0.0.7:2379"),
        ("0.0.0.0:4000", "", "https://10.0.0.7:4000"),
        ("10.1.1.1", "", "https://10.1.1.1:2379"),
        ("127.0.0.1:4000", "", "https://127.0.0.1:4000"),
        ("0.0.0.0:4000", "kv.example", "https://kv.example:4000"),
        ("0.0.0.0:4000", "kv.example:5000", "https://kv.example:5000"),
        ("[::]:4000", "[2001:db8::1]", "https://[2001:db8::1]:4000"),
    ],
)
def test_where_others_reach_a_member(listen: str, advertise: str, expected: str) -> None:
    at = place(listen, advertise, "10.0.0.7", tls=True)
    assert str(at.advertised) == expected
    assert at.peer_advertised.port == at.advertised.port + 1
    assert at.peer_listens.port == at.listens.port + 1


def test_a_machine_without_a_way_to_others() -> None:
    with pytest.raises(Trouble, match="--advertise"):
        place("0.0.0.0:2379", "", "", tls=True)
    assert place("127.0.0.1", "", "", tls=False).advertised.scheme == "http"


@pytest.mark.parametrize("bad", ["", "host:port", "http://10.0.0.1", "unix://a", "10.0.0.1:65535"])
def test_addresses_that_are_none(bad: str) -> None:
    with pytest.raises(Trouble):
        place(bad, "", "", tls=True)


def test_names() -> None:
    assert choose_name("", "db-1.example.com", ()) == "db-1"
    assert choose_name("", "db", {"db", "db-2"}) == "db-3"
    assert choose_name("", "my box", ()) == "my-box"
    assert choose_name("", "db", {"", "other"}) == "db"  # one was added, and has not started
    assert choose_name("mine", "db", {"db"}) == "mine"
    with pytest.raises(Trouble, match="--name"):
        choose_name("db", "x", {"db"})


@pytest.mark.parametrize("flag", ["--name", "--replace"])
@pytest.mark.parametrize("name", ["", "a,b", "a=b"])
def test_names_that_no_member_can_have(flag: str, name: str) -> None:
    with pytest.raises(SystemExit):  # before anything is done
        parser().parse_args([flag, name])


def test_the_quota_follows_the_disk() -> None:
    assert quota(4 << 30) == 1 << 30
    assert quota(1 << 40) == MOST_QUOTA


def test_what_members_can_bear() -> None:
    assert "two more" in outlook(1)
    assert "one more" in outlook(2)
    assert outlook(3) == "3 members vote, so the cluster survives the loss of any 1 of them."
    assert outlook(5) == "5 members vote, so the cluster survives the loss of any 2 of them."
    assert "n2 is not responding, so the cluster cannot survive another" in outlook(3, ["n2"])
    assert "survives the loss of 1 more" in outlook(5, ["n2"])


def test_a_restart_in_a_complete_cluster_prints_no_token() -> None:
    assert not may_grow(3, is_new=False)
    assert may_grow(2, is_new=False)
    assert may_grow(3, is_new=True)


def test_where_its_files_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert folder_for({}) == "/var/lib/kvorum"
    assert folder_for({"KVORUM_DIR": "/srv/kv"}) == "/srv/kv"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert folder_for({"XDG_DATA_HOME": "/home/ada/data"}) == "/home/ada/data/kvorum"


def test_a_token_says_what_was_put_in() -> None:
    token = new_token("[2001:db8::1]:2379", HASH, "password")
    assert parse_token(f" {token}\n") == token
    assert token.url == "https://[2001:db8::1]:2379"
    assert new_token("a:1", NO_AUTHORITY, "password").url == "http://a:1"
    assert str(token).rpartition(".")[2] not in repr(token)


def test_a_token_that_was_changed() -> None:
    # Not a random one, because the checksum has one byte, and misses 1 in 256 changes.
    text = str(new_token("10.0.0.1:2379", HASH, "")._replace(id=bytes(12), secret=bytes(16)))
    for wrong in (text[:-4], text[:-1], f"{text}AAAA", text.replace("10.0", "10.9")):
        with pytest.raises(Trouble, match="is damaged"):
            parse_token(wrong)
    with pytest.raises(Trouble, match="not a join token"):
        parse_token("")


def test_a_token_of_an_earlier_version() -> None:
    """Its cluster would send the secrets of all members in a form that the token can read later."""
    text = "kv1.10.0.0.1:2379.AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8j"
    with pytest.raises(Trouble, match="earlier version"):
        parse_token(text)
