"""Chooses the kind of tokens according to ``--auth-token``, and reloads the keys of JSON web
tokens."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum._common.log import get_logger
from kvorum._member.auth import SimpleTokenProvider, TokenProvider
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import StartError

if TYPE_CHECKING:
    from kvorum._member.auth.jwt import JwtKeys, JwtTokenProvider

KEY_RELOAD_INTERVAL_SECONDS: Final = 5.0
"""Seconds between two checks for changed key files."""
_DEFAULT_TTL_SECONDS: Final = 300

lg = get_logger()


class ReloadingTokenProvider:
    """The ``tokens`` of this member, and the ``clock`` on which their times are based. The owner
    calls `reload_keys_if_changed` every `KEY_RELOAD_INTERVAL_SECONDS` seconds."""

    def __init__(self, config: ServerConfig, monotonic: Callable[[], float]) -> None:
        """Raise StartError if the options are invalid, or a key cannot be used."""
        self._jwt: JwtTokenProvider | None = None
        self.tokens: TokenProvider
        # This includes an empty flag, with which etcd would accept no logins.
        if not config.auth_token.startswith("jwt"):
            self.tokens = SimpleTokenProvider(config.auth_token_ttl or _DEFAULT_TTL_SECONDS)
            self.clock = monotonic
            return
        from kvorum._member.auth.jwt import JwtOptions, JwtOptionsError, JwtTokenProvider

        # A JSON web token contains its expiry time in seconds since 1970, so that any member can
        # check it.
        self.clock = time.time
        try:
            self._options = JwtOptions.parse(config.auth_token)
            self._key_stats = self._stat_key_files()
            self.tokens = self._jwt = JwtTokenProvider(self._load_keys(), self._options.ttl)
        except (JwtOptionsError, OSError) as error:
            raise StartError(f"--auth-token: {error}") from error

    def reload_keys_if_changed(self) -> None:
        """Reload the keys if their files have changed. If the new ones cannot be used, the old ones
        remain active."""
        if self._jwt is None:
            return
        from kvorum._member.auth.jwt import JwtOptionsError

        try:
            key_stats = self._stat_key_files()
            if key_stats == self._key_stats:
                return
            # This comes before loading the keys, so that invalid keys cause only one log line,
            # instead of one every five seconds.
            self._key_stats = key_stats
            self._jwt.set_keys(self._load_keys())
        except (JwtOptionsError, OSError) as error:
            lg.warn("failed to load the new JWT keys; still using the previous ones", error=error)
        else:
            lg.info("loaded new JWT keys")

    def _stat_key_files(self) -> list[tuple[int, int, int]]:
        """Return the inode, size and modification time of each key file. One of them changes when
        the file is written or replaced."""
        names = filter(None, (self._options.public_key, self._options.private_key))
        stats = map(os.stat, names)
        return [(stat.st_ino, stat.st_size, stat.st_mtime_ns) for stat in stats]

    def _load_keys(self) -> JwtKeys:
        options = self._options
        # A member that only verifies tokens needs no private key.
        public, private = (
            Path(name).read_bytes() if name else b""
            for name in (options.public_key, options.private_key)
        )
        from kvorum._member.auth.jwt import JwtKeys

        return JwtKeys.load(options.method, public=public, private=private)
