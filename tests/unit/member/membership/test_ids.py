"""Compare member and cluster IDs with values computed by etcd."""

from __future__ import annotations

from kvorum._member.membership import compute_cluster_id, compute_member_id

PEER_URL = "http://127.0.0.1:22380"


def test_bootstrap_ids_match_etcd() -> None:
    assert compute_member_id([PEER_URL], "tok1") == 0xFCE4CCDB9802DA4A
    assert compute_member_id([PEER_URL], "tokpy") == 0xDD0B5F7DDB13B49
    assert compute_cluster_id([compute_member_id([PEER_URL], "tok1")]) == 0xD0A9ED06DF5D1F3E


def test_ids_match_etcd_for_non_utf8_token() -> None:
    """The cluster token consists of the bytes 0x74, 0xff and 0xfe. It is written with surrogate
    escapes, as it would appear in `sys.argv`."""
    actual = compute_member_id(["http://127.0.0.1:42380"], "t\udcff\udcfe")
    assert actual == 8715654964901497783
    assert compute_cluster_id([actual]) == 18039976360653496310


def test_ids_ignore_order_of_urls_and_members() -> None:
    urls = ["http://127.0.0.1:22480", "http://127.0.0.1:22580"]
    assert compute_member_id(urls, "t") == compute_member_id(reversed(urls), "t")
    members = [compute_member_id([url], "tokR") for url in urls]
    assert members == [0x1C34485C6D2C5344, 0x35CF55299ACA0E71]
    assert (
        compute_cluster_id(members) == compute_cluster_id(reversed(members)) == 0xA0274BDE881E5428
    )


def test_added_member_id_depends_on_time() -> None:
    first = compute_member_id([PEER_URL], "", unix_seconds=1_700_000_000)
    assert first != compute_member_id([PEER_URL], "", unix_seconds=1_700_000_001)
    assert first != compute_member_id([PEER_URL], "")
