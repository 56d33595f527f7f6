"""``lock`` and ``elect``. The first client holds the lock, or leads, as long as it is running."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any

from kvorum._cli.ctl.async_helpers import (
    ClusterConnections,
    run_subprocess,
    run_with_connections,
)
from kvorum._cli.ctl.connection import encode_arg, require_args
from kvorum._cli.ctl.printer import check_output_format, format_key_values, print_response
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.lock_resource import LockResource, LockSpec
from kvorum.client.aio.managed_resource import AsyncManagedResource, identity
from kvorum.client.aio.retry_tasks import run_plan_with_retries
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import LeaseLost
from kvorum.client.lease import Lock
from kvorum.client.rpc_methods import RANGE

_DEFAULT_TTL_SECONDS = 60
"""The default time to live of the lease."""


def run_lock(invocation: Invocation) -> int:
    text = "lock takes a lock name argument and an optional command to execute"
    name, *command = require_args(invocation, 1, sys.maxsize, text)
    check_output_format(invocation)
    ttl = invocation["ttl"] if invocation["ttl"] > 0 else _DEFAULT_TTL_SECONDS
    return run_with_connections(
        invocation,
        lambda connections: _run_until_signal(
            _acquire_and_hold(invocation, connections, encode_arg(name), ttl=ttl, command=command)
        ),
    )


def run_elect(invocation: Invocation) -> int:
    text = "elect takes one election name argument and an optional proposal argument"
    name, *proposal = require_args(invocation, 1, 2, text)
    if proposal and invocation["listen"]:
        raise CommandError("proposal given but -l is set", EXIT_BAD_ARGS)
    if not proposal and not invocation["listen"]:
        raise CommandError("no proposal argument but -l not set", EXIT_BAD_ARGS)
    check_output_format(invocation)
    if invocation["listen"]:
        return run_with_connections(
            invocation,
            lambda connections: _run_until_signal(
                _observe_election(invocation, connections, encode_arg(name))
            ),
        )
    value = encode_arg(proposal[0])
    return run_with_connections(
        invocation,
        lambda connections: _run_until_signal(
            _acquire_and_hold(invocation, connections, encode_arg(name), value)
        ),
    )


async def _acquire_and_hold(
    invocation: Invocation,
    connections: ClusterConnections,
    name: bytes,
    value: bytes = b"",
    *,
    ttl: int = _DEFAULT_TTL_SECONDS,
    command: Sequence[str] = (),
) -> int:
    """Wait for the lock or the leadership, and hold it while a command runs, or until a signal
    stops this program. Raises `CommandError` if the lease is lost before then. Also raises it if a
    signal interrupts the wait, so that a script does not assume that it has the lock."""
    resource = LockResource(connections.transport, LockSpec(connections.view, name, value, ttl))
    is_waiting = True
    try:
        async with AsyncManagedResource(
            connections.transport, lambda _: resource, identity
        ) as lock:
            is_waiting = False
            if command:
                return await _run_command_under_lock(command, lock)
            request = pb.RangeRequest(key=lock.raw_key)
            _print_key_values(
                invocation, await connections.transport.run(connections.view.call(RANGE, request))
            )
            await asyncio.Event().wait()
            return 0
    except asyncio.CancelledError:
        if is_waiting:
            raise CommandError("context canceled") from None
        raise
    except LeaseLost as error:
        raise CommandError(f"{error}. Another client may hold it now") from None


async def _run_until_signal(work: Awaitable[int]) -> int:
    """Cancel the work on SIGINT and SIGTERM, so that a lock is released."""
    task = asyncio.ensure_future(work)
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, task.cancel)
    with suppress(asyncio.CancelledError):
        return await task
    return 0


def _print_key_values(invocation: Invocation, response: Any) -> None:
    print_response(
        invocation, response, lambda: format_key_values(response.kvs, is_hex=invocation["hex"])
    )
    sys.stdout.flush()


async def _run_command_under_lock(command: Sequence[str], lock: Lock) -> int:
    """Run a command while the lock is held. The command is stopped if the lock is lost, or if this
    program is stopped."""
    environ = {"ETCD_LOCK_KEY": lock.key, "ETCD_LOCK_REV": str(lock.token)}
    code = await run_subprocess(command, environ)
    if code:
        # If a signal has stopped the command, the code is negative; shells add 128 to the signal.
        raise CommandError(f"exit status {code}", code if code > 0 else 128 - code)
    return 0


async def _observe_election(
    invocation: Invocation, connections: ClusterConnections, name: bytes
) -> int:
    """Print the current leader, and then each new one."""
    prefix = name + b"/"
    request = pb.RangeRequest(
        key=prefix,
        range_end=get_prefix_range_end(prefix),
        sort_order=pb.RangeRequest.ASCEND,
        sort_target=pb.RangeRequest.CREATE,
        limit=1,
    )
    printed_revision = 0
    while True:
        response = await run_plan_with_retries(
            connections.transport, lambda: connections.view.call(RANGE, request), "an election"
        )
        if response.kvs and response.kvs[0].mod_revision != printed_revision:
            printed_revision = response.kvs[0].mod_revision
            _print_key_values(
                invocation, pb.RangeResponse(header=response.header, kvs=response.kvs)
            )
        watch = WatchStream(
            connections.transport,
            connections.view,
            (prefix, get_prefix_range_end(prefix)),
            after=response.header.revision,
        )
        try:
            # After any change, there may be a new leader. The next read shows it.
            await watch.read()
        finally:
            watch.cancel_call()
