"""Tests for simple tokens: assignment, renewal on use, expiry, and invalidation."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, Principal
from kvorum._member.auth import SimpleTokenProvider, tokens
from kvorum._member.auth.tokens import generate_token_prefix

TTL_SECONDS = 300


def make_provider_with_token(
    user: str = "ann", now: float = 0.0
) -> tuple[SimpleTokenProvider, str]:
    provider = SimpleTokenProvider(TTL_SECONDS)
    return provider, provider.assign(user, "AbcdefghijklmnoP", Index(41), now)


def test_token_format_matches_etcd() -> None:
    provider, token = make_provider_with_token()
    assert token == "AbcdefghijklmnoP.41"
    assert provider.required_index(token) == 42
    assert provider.find_principal(token, 7, 0.0) == Principal("ann", 7)
    assert provider.sign("ann", 7, 0.0) == ""
    prefix = generate_token_prefix(lambda letters: letters[-1])
    assert prefix == "Z" * 16


def test_token_is_renewed_on_use_and_expires_when_idle() -> None:
    provider, token = make_provider_with_token()
    for now in (TTL_SECONDS, 2 * TTL_SECONDS, 3 * TTL_SECONDS):
        provider.remove_expired(now)
        assert provider.find_principal(token, 1, now) is not None
    assert provider.find_principal(token, 1, 4 * TTL_SECONDS + 1) is None
    # The previous lookup removed the expired token, so it is not found even with an earlier
    # timestamp.
    assert provider.find_principal(token, 1, 4 * TTL_SECONDS) is None
    provider, token = make_provider_with_token()
    other = provider.assign("bob", "b", Index(50), 100.0)
    provider.remove_expired(TTL_SECONDS + 1)
    assert provider.find_principal(token, 1, 0.0) is None
    assert provider.find_principal(other, 1, TTL_SECONDS + 1) is not None


def test_tokens_can_be_invalidated_for_one_user_or_all() -> None:
    provider, token = make_provider_with_token()
    other = provider.assign("bob", "b", Index(50), 0.0)
    provider.invalidate("ann")
    assert provider.find_principal(token, 1, 0.0) is None
    assert provider.find_principal(other, 1, 0.0) is not None
    provider.invalidate()
    assert provider.find_principal(other, 1, 0.0) is None


@pytest.mark.parametrize(
    "text", ["", ".", "a", "a.", "a.b", "a.1.2", "a.-1", "a. 1", "a.1\n", f"a.{2**64}", "a.\u0661"]
)
def test_malformed_token_is_rejected_without_waiting(text: str) -> None:
    provider, _ = make_provider_with_token()
    assert provider.required_index(text) == 0
    assert provider.find_principal(text, 1, 0.0) is None


@pytest.mark.interpreted_only
def test_number_of_tokens_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_TOKENS", 2)
    provider, first = make_provider_with_token()
    second = provider.assign("ann", "b", Index(50), 0.0)
    assert provider.find_principal(first, 1, 1.0) is not None
    third = provider.assign("ann", "c", Index(51), 1.0)
    assert provider.find_principal(second, 1, 1.0) is None  # the least recently used token is gone
    assert provider.find_principal(first, 1, 1.0) is not None
    assert provider.find_principal(third, 1, 1.0) is not None
