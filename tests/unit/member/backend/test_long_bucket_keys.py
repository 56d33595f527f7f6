"""Tests that buckets accept keys of any length and keep them sorted, despite LMDB's limit on key
size."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError
from kvorum._member.backend.bucket import (
    LMDB_MAX_KEY_BYTES,
    LONG_KEY_PREFIX_BYTES,
    decode_lmdb_item,
    encode_lmdb_item,
    encode_lmdb_key,
)

LONG_PREFIX = b"n" * LONG_KEY_PREFIX_BYTES
USERS = Bucket.AUTH_USERS

suffixes = st.text(alphabet="\x00am\xff", max_size=40).map(lambda text: text.encode("latin-1"))
keys = st.builds(
    lambda prefix, suffix: prefix + suffix,
    st.sampled_from(
        [
            b"a",
            b"n",
            LONG_PREFIX[:-1],
            LONG_PREFIX,
            LONG_PREFIX + b"m" * 30,
            LONG_PREFIX + b"m" * 32,
            LONG_PREFIX * 2,
        ]
    ),
    suffixes,
)


@pytest.fixture(scope="module")
def backend(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Backend]:
    backend = Backend(tmp_path_factory.mktemp("buckets") / "kvorum.mdb")
    yield backend
    backend.close()


def test_key_limit_matches_lmdb(backend: Backend) -> None:
    assert backend.database.env.max_key_size() == LMDB_MAX_KEY_BYTES


@given(keys, st.binary(max_size=20))
def test_item_encoding_round_trips(key: bytes, value: bytes) -> None:
    lmdb_key, record = encode_lmdb_item(key, value)
    assert lmdb_key == encode_lmdb_key(key)
    assert 0 < len(lmdb_key) <= LMDB_MAX_KEY_BYTES
    assert decode_lmdb_item(lmdb_key, record) == (key, value)


@settings(max_examples=60)
@given(st.dictionaries(keys, st.binary(max_size=5), max_size=12), st.lists(keys, max_size=6))
def test_ranges_are_in_key_order_in_every_layer(
    backend: Backend, content: dict[bytes, bytes], bounds: list[bytes]
) -> None:
    for key, _ in backend.range(USERS, b"", None):
        backend.delete(USERS, key)
    for i, (key, value) in enumerate(content.items()):
        backend.put(USERS, key, b"old" if i % 3 else value)
        if i == len(content) // 2:
            backend.commit_now()
    for i, (key, value) in enumerate(content.items()):
        if i % 3:
            backend.put(USERS, key, value)
    check_ranges(backend, content, bounds)
    backend.commit_now()
    check_ranges(backend, content, bounds)
    with backend.read_view() as view:
        assert list(view.items(USERS)) == sorted(content.items())
        assert view.count(USERS) == len(content)
        assert {key: view.get(USERS, key) for key in content} == content


def check_ranges(backend: Backend, content: dict[bytes, bytes], bounds: list[bytes]) -> None:
    ordered = sorted(content.items())
    assert backend.range(USERS, b"", None) == ordered
    for lo in (b"", *bounds):
        assert backend.get(USERS, lo) == content.get(lo)
        for hi in (None, *bounds):
            expected = [item for item in ordered if item[0] >= lo and (hi is None or item[0] < hi)]
            assert backend.range(USERS, lo, hi) == expected
            assert backend.range(USERS, lo, hi, 2) == expected[:2]


def test_empty_key_is_rejected(backend: Backend) -> None:
    with pytest.raises(ValueError, match="empty key in bucket auth"):
        backend.put("auth", b"", b"")
    assert backend.get("auth", b"") is None


def test_bucket_names_match_etcd() -> None:
    assert sorted(Bucket) == [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "key",
        "lease",
        "members",
        "members_removed",
        "meta",
    ]


def test_unknown_bucket_is_rejected(backend: Backend) -> None:
    with pytest.raises(KeyError):
        backend.put("v2", b"a", b"")


@pytest.mark.parametrize(
    "record",
    [b"", b"\0\0\2", b"\0\0\2\x58" + b"b" * 600, b"\xff\xff\xff\xff" + b"a" * 600, b"\0\0\0\1a"],
)
def test_corrupt_long_key_record_is_detected(record: bytes) -> None:
    with pytest.raises(CorruptDatabaseError, match="does not match its position"):
        decode_lmdb_item(encode_lmdb_key(b"a" * 600), record)
