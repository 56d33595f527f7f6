"""The first record of a client, read before OpenSSL sees it."""

from __future__ import annotations

import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.net.tls.hello import is_hello, is_whole, server_name


def hello(name: str | None = "host.example", *, alpn: bool = True) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    if alpn:
        context.set_alpn_protocols(["h2"])
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


WHOLE = hello()


def test_a_real_one() -> None:
    whole = WHOLE
    assert all(is_hello(whole[:size]) for size in range(1, len(whole) + 1))
    assert [size for size in range(len(whole) + 2) if is_whole((whole + b"x")[:size])] == [
        len(whole),
        len(whole) + 1,
    ]
    assert server_name(whole) == "host.example"
    assert server_name(hello(alpn=False)) == "host.example"
    assert server_name(hello(None)) == ""


@pytest.mark.parametrize("text", [b"GET /", b"PRI *", b"\x80\x2e\x01", b"\x16\x03\x01\x40\x01"])
def test_what_is_none(text: bytes) -> None:
    assert not is_hello(text)


@given(st.binary(max_size=300), st.integers(0, 600))
def test_anything_may_come(noise: bytes, at: int) -> None:
    assert isinstance(server_name(noise), str)
    assert isinstance(server_name(WHOLE[:at] + noise + WHOLE[at + len(noise) :]), str)
