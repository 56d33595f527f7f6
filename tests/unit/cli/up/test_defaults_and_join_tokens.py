"""Test the defaults and join tokens of ``kvorum up``, without disk or network access."""

from __future__ import annotations

import os

import pytest

from kvorum._cli.up.finish_setup import describe_fault_tolerance, expects_more_members
from kvorum._cli.up.flags import build_parser
from kvorum._hosting.provisioning.default_settings import (
    choose_addresses,
    choose_member_name,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_token import (
    NO_CA_HASH,
    generate_join_token,
    parse_join_token,
)
from kvorum._hosting.provisioning.member_dir import get_default_member_path

CA_HASH = bytes(range(16))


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
def test_advertised_urls_are_derived_from_flags(listen: str, advertise: str, expected: str) -> None:
    urls = choose_addresses(listen, advertise, "10.0.0.7", tls=True)
    assert str(urls.advertise_url) == expected
    assert urls.peer_advertise_url.port == urls.advertise_url.port + 1
    assert urls.peer_listen_url.port == urls.listen_url.port + 1


def test_wildcard_address_without_default_route_requires_advertise() -> None:
    with pytest.raises(SetupError, match="--advertise"):
        choose_addresses("0.0.0.0:2379", "", "", tls=True)
    assert choose_addresses("127.0.0.1", "", "", tls=False).advertise_url.scheme == "http"


@pytest.mark.parametrize(
    "address", ["", "host:port", "http://10.0.0.1", "unix://a", "10.0.0.1:65535"]
)
def test_invalid_addresses_are_rejected(address: str) -> None:
    with pytest.raises(SetupError):
        choose_addresses(address, "", "", tls=True)


def test_member_name_is_unique_and_defaults_to_hostname() -> None:
    assert choose_member_name("", "db-1.example.com", ()) == "db-1"
    assert choose_member_name("", "db", {"db", "db-2"}) == "db-3"
    assert choose_member_name("", "my box", ()) == "my-box"
    assert choose_member_name("", "db", {"", "other"}) == "db"  # an unstarted member has no name
    assert choose_member_name("mine", "db", {"db"}) == "mine"
    with pytest.raises(SetupError, match="--name"):
        choose_member_name("db", "x", {"db"})


@pytest.mark.parametrize("flag", ["--name", "--replace"])
@pytest.mark.parametrize("name", ["", "a,b", "a=b"])
def test_invalid_member_names_are_rejected(flag: str, name: str) -> None:
    with pytest.raises(SystemExit):  # rejected during argument parsing
        build_parser().parse_args([flag, name])


def test_fault_tolerance_message_reflects_voters() -> None:
    assert "two more" in describe_fault_tolerance(1)
    assert "one more" in describe_fault_tolerance(2)
    assert (
        describe_fault_tolerance(3)
        == "3 members vote, so the cluster survives the loss of any 1 of them."
    )
    assert (
        describe_fault_tolerance(5)
        == "5 members vote, so the cluster survives the loss of any 2 of them."
    )
    assert (
        "n2 is not responding, so the cluster cannot survive another"
        in describe_fault_tolerance(3, ["n2"])
    )
    assert "survives the loss of 1 more" in describe_fault_tolerance(5, ["n2"])


def test_restart_in_complete_cluster_prints_no_token() -> None:
    assert not expects_more_members(3, is_new=False)
    assert expects_more_members(2, is_new=False)
    assert expects_more_members(3, is_new=True)


def test_member_dir_depends_on_user_and_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert get_default_member_path({}) == "/var/lib/kvorum"
    assert get_default_member_path({"KVORUM_DIR": "/srv/kv"}) == "/srv/kv"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert get_default_member_path({"XDG_DATA_HOME": "/home/ada/data"}) == "/home/ada/data/kvorum"


def test_token_round_trips() -> None:
    token = generate_join_token("[2001:db8::1]:2379", CA_HASH, "password")
    assert parse_join_token(f" {token}\n") == token
    assert token.url == "https://[2001:db8::1]:2379"
    assert generate_join_token("a:1", NO_CA_HASH, "password").url == "http://a:1"
    assert str(token).rpartition(".")[2] not in repr(token)


def test_corrupt_token_is_rejected() -> None:
    # Use a fixed token. The one-byte checksum fails to detect 1 in 256 changes, so a random token
    # would make this test flaky.
    text = str(
        generate_join_token("10.0.0.1:2379", CA_HASH, "")._replace(id=bytes(12), secret=bytes(16))
    )
    for corrupted in (text[:-4], text[:-1], f"{text}AAAA", text.replace("10.0", "10.9")):
        with pytest.raises(SetupError, match="is damaged"):
            parse_join_token(corrupted)
    with pytest.raises(SetupError, match="not a join token"):
        parse_join_token("")
