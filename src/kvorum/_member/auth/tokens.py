"""Tokens, which identify clients after they have logged in with a password."""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from kvorum._common.types import Index, Principal

PREFIX_ALPHABET: Final = string.ascii_letters
PREFIX_LENGTH: Final = 16
MAX_TOKENS: Final = 1_000_000
"""The maximum number of simple tokens. Beyond it, the least recently used token is dropped."""

_SIMPLE_TOKEN_PATTERN: Final = re.compile(r"[^.]*\.(\d{1,20})", re.ASCII)
_INDEX_LIMIT: Final = 1 << 64


class TokenProvider(Protocol):
    """Issues and verifies one kind of token. All times must come from one clock.

    For JSON web tokens, they are in seconds since 1970.
    """

    def required_index(self, token: str) -> Index:
        """Return the index of the log entry that must be applied before this token is valid."""

    def find_principal(self, token: str, revision: int, now: float) -> Principal | None:
        """Return the user of a token at the auth revision ``revision``, or None if it is not
        valid."""

    def assign(self, user: str, prefix: str, index: Index, now: float) -> str:
        """Create the token for a login that came through the log.

        ``index`` is the index of the entry before the login. Returns "" if the member that received
        the request creates the token with `sign`.
        """

    def sign(self, user: str, revision: int, now: float) -> str:
        """Create a token that other members do not have to know.

        Returns "" if `assign` has created one.
        """

    def remove_expired(self, now: float) -> None:
        """Remove expired tokens."""

    def invalidate(self, user: str | None = None) -> None:
        """Invalidate the tokens of a user, or all tokens."""


class SimpleTokenProvider:
    """Random tokens that every member stores, because they are distributed through the log.

    They are lost when the member restarts, and expire when they have not been used for ``ttl``
    seconds. A token consists of a prefix created by the member that received the login, a dot, and
    the index of the entry before the login. A member that lags behind therefore knows which entry
    to wait for.
    """

    def __init__(self, ttl: float) -> None:
        self._ttl = ttl
        self._tokens: dict[str, tuple[str, float]] = {}
        """The user and the time of last use of each token, least recently used first."""

    def required_index(self, token: str) -> Index:
        # The token contains the index of the entry before the login, which is the next one.
        match = _SIMPLE_TOKEN_PATTERN.fullmatch(token)
        index = int(match[1]) if match else _INDEX_LIMIT
        return Index(index + 1 if index < _INDEX_LIMIT else 0)

    def find_principal(self, token: str, revision: int, now: float) -> Principal | None:
        user, last_used = self._tokens.pop(token, ("", 0.0))
        if not user or now - last_used > self._ttl:
            return None
        # Remove the token and add it again, to make it the last one in the dict.
        self._tokens[token] = user, now
        return Principal(user, revision)

    def assign(self, user: str, prefix: str, index: Index, now: float) -> str:
        token = f"{prefix}.{index}"
        # The first token in the dict is the least recently used: see `find_principal`.
        if len(self._tokens) >= MAX_TOKENS:
            del self._tokens[next(iter(self._tokens))]
        self._tokens[token] = user, now
        return token

    def sign(self, user: str, revision: int, now: float) -> str:
        return ""

    def remove_expired(self, now: float) -> None:
        # The tokens are sorted by their last use, so stop at the first one that is still valid.
        while self._tokens:
            token, (_, last_used) = next(iter(self._tokens.items()))
            if now - last_used <= self._ttl:
                return
            del self._tokens[token]

    def invalidate(self, user: str | None = None) -> None:
        remaining = {} if user is None else {t: e for t, e in self._tokens.items() if e[0] != user}
        self._tokens = remaining


def generate_token_prefix(choose: Callable[[Sequence[str]], str]) -> str:
    """Return the random part of a simple token. ``choose`` selects one of the given letters."""
    return "".join(choose(PREFIX_ALPHABET) for _ in range(PREFIX_LENGTH))
