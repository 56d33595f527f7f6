"""Tests for inspecting a TLS ClientHello before it is passed to OpenSSL."""

from __future__ import annotations

import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.net.tls.client_hello import is_client_hello, is_record_complete, parse_server_name


def build_client_hello(name: str | None = "host.example", *, alpn: bool = True) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    if alpn:
        context.set_alpn_protocols(["h2"])
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


CLIENT_HELLO = build_client_hello()


def test_real_client_hello_is_parsed() -> None:
    record = CLIENT_HELLO
    assert all(is_client_hello(record[:size]) for size in range(1, len(record) + 1))
    assert [
        size for size in range(len(record) + 2) if is_record_complete((record + b"x")[:size])
    ] == [
        len(record),
        len(record) + 1,
    ]
    assert parse_server_name(record) == "host.example"
    assert parse_server_name(build_client_hello(alpn=False)) == "host.example"
    assert parse_server_name(build_client_hello(None)) == ""


@pytest.mark.parametrize("data", [b"GET /", b"PRI *", b"\x80\x2e\x01", b"\x16\x03\x01\x40\x01"])
def test_other_data_is_not_detected_as_client_hello(data: bytes) -> None:
    assert not is_client_hello(data)


@given(st.binary(max_size=300), st.integers(0, 600))
def test_random_input_never_raises(noise: bytes, offset: int) -> None:
    assert isinstance(parse_server_name(noise), str)
    assert isinstance(
        parse_server_name(CLIENT_HELLO[:offset] + noise + CLIENT_HELLO[offset + len(noise) :]), str
    )
