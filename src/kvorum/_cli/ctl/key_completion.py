"""Completes keys in a shell one part at a time, the way shells complete directory names.

The keys come from the server in the flags or the environment. If it does not respond within a
second, none are suggested.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum._cli.ctl.connection import Connection, encode_arg
from kvorum._cli.ctl.local_member_defaults import apply_local_member_defaults
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.env_flags import apply_env_flags
from kvorum._cli.framework.errors import CommandError
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error
from kvorum.client.rpc_methods import RANGE

_MAX_REQUESTS: Final = 200
"""The maximum number of requests. Keys that they do not find are not offered."""
_PAGE_SIZE: Final = 100
_TIMEOUT_SECONDS: Final = 1.0
"""The timeout of each request, which is short because a person is waiting."""


def complete_keys(invocation: Invocation) -> Iterable[str]:
    """Return the keys that start with the last word, up to their next slash."""
    # The commands accept a key, and some also the end of a range.
    if len(invocation.args) > 2:
        return []
    try:
        # Warnings about variables are not visible, because the shell scripts discard standard
        # error.
        apply_env_flags(invocation, os.environ)
        apply_local_member_defaults(invocation, os.environ)
        invocation.explicit_flags["command-timeout"] = _TIMEOUT_SECONDS
        return list(_iter_key_completions(Connection(invocation), encode_arg(invocation.args[-1])))
    except (Error, CommandError):
        # A shell would print errors into the line that the user is typing.
        return []


def _iter_key_completions(connection: Connection, prefix: bytes) -> Iterator[str]:
    """Yield the next part of all keys that start with ``prefix``. After a part was found, continue
    with the first key after it, because there may be millions of keys below it."""
    start, end = prefix or b"\0", get_prefix_range_end(prefix)
    for _ in range(_MAX_REQUESTS):
        request = pb.RangeRequest(key=start, range_end=end, limit=_PAGE_SIZE, keys_only=True)
        response = connection.request(RANGE, request)
        completion = b""
        for pair in response.kvs:
            if completion.endswith(b"/") and pair.key.startswith(completion):
                continue
            slash = pair.key.find(b"/", len(prefix))
            completion = pair.key if slash < 0 else pair.key[: slash + 1]
            yield os.fsdecode(completion)
        if not response.more:
            return
        start = (
            get_prefix_range_end(completion)
            if completion.endswith(b"/")
            else response.kvs[-1].key + b"\0"
        )
