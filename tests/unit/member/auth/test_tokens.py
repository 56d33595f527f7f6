"""Simple tokens: made by a log entry, renewed by use, and forgotten."""

from __future__ import annotations

import pytest

from kvorum.common.types import Index, Principal
from kvorum.member.auth import SimpleTokens, tokens
from kvorum.member.auth.tokens import new_prefix

TTL = 300


def logged_in(user: str = "ann", now: float = 0.0) -> tuple[SimpleTokens, str]:
    found = SimpleTokens(TTL)
    return found, found.assign(user, "AbcdefghijklmnoP", Index(41), now)


def test_a_token_has_etcds_form() -> None:
    known, token = logged_in()
    assert token == "AbcdefghijklmnoP.41"
    assert known.needs(token) == 42
    assert known.find(token, 7, 0.0) == Principal("ann", 7)
    assert known.sign("ann", 7, 0.0) == ""
    prefix = new_prefix(lambda letters: letters[-1])
    assert prefix == "Z" * 16


def test_use_renews_a_token_and_time_ends_it() -> None:
    known, token = logged_in()
    for now in (TTL, 2 * TTL, 3 * TTL):
        known.expire(now)
        assert known.find(token, 1, now) is not None
    assert known.find(token, 1, 4 * TTL + 1) is None
    assert known.find(token, 1, 4 * TTL) is None  # once it is gone it stays so
    known, token = logged_in()
    other = known.assign("bob", "b", Index(50), 100.0)
    known.expire(TTL + 1)
    assert known.find(token, 1, 0.0) is None
    assert known.find(other, 1, TTL + 1) is not None


def test_a_user_can_be_forgotten_or_all() -> None:
    known, token = logged_in()
    other = known.assign("bob", "b", Index(50), 0.0)
    known.forget("ann")
    assert known.find(token, 1, 0.0) is None
    assert known.find(other, 1, 0.0) is not None
    known.forget()
    assert known.find(other, 1, 0.0) is None


@pytest.mark.parametrize(
    "text", ["", ".", "a", "a.", "a.b", "a.1.2", "a.-1", "a. 1", "a.1\n", f"a.{2**64}", "a.\u0661"]
)
def test_what_is_no_token_is_not_waited_for(text: str) -> None:
    known, _ = logged_in()
    assert known.needs(text) == 0
    assert known.find(text, 1, 0.0) is None


@pytest.mark.interpreted_only
def test_there_are_only_so_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_TOKENS", 2)
    known, first = logged_in()
    second = known.assign("ann", "b", Index(50), 0.0)
    assert known.find(first, 1, 1.0) is not None
    third = known.assign("ann", "c", Index(51), 1.0)
    assert known.find(second, 1, 1.0) is None  # unused for longest
    assert known.find(first, 1, 1.0) is not None
    assert known.find(third, 1, 1.0) is not None
