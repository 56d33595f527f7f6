"""Gives an application a store on its machine, or lets its instances form their own cluster.

This module only checks the arguments, and provides a client. `supervisor` starts or finds a
process, `kvorum._hosting.local_store` or `kvorum._hosting.autocluster`, which does everything else.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
import weakref
from collections.abc import AsyncIterator, Iterable
from concurrent import futures
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any, ClassVar, Final

from kvorum._common import exit_hooks
from kvorum._common.interpreter import can_spawn_python
from kvorum._hosting.attachment.ipc import HANDOVER_SECONDS, JoinOptions, LocalOptions, Options
from kvorum._hosting.attachment.public_secrets import find_secret_problem
from kvorum._hosting.attachment.secret_text import encode_secret
from kvorum.client import AsyncClient, Client
from kvorum.client.aio.transport import Transport as AsyncTransport
from kvorum.client.blocking.transport import Transport
from kvorum.client.errors import InvalidRequest
from kvorum.client.internal import create_client, create_unconnected_view
from kvorum.client.session import SharedConnectionState
from kvorum.client.validation import check_seconds, check_str
from kvorum.embed.supervisor import MemberSupervisor

_POLL_SECONDS: Final = 0.05

_joined: Final[weakref.WeakValueDictionary[str, InstanceClient]] = weakref.WeakValueDictionary()
"""The latest client that `join` has returned for each directory."""


class _InstanceStatus:
    _supervisor: MemberSupervisor

    @property
    def reason(self) -> str:
        """Why this instance is not `ready`, and what to do; empty if it is. After a start, it only
        becomes ready once it is safe to stop another instance."""
        return self._supervisor.attach().reason


class _InstanceTransport(Transport):
    """Uses the member until it is closed. Derived clients share it."""

    def __init__(self, session: SharedConnectionState, supervisor: MemberSupervisor) -> None:
        super().__init__(session)
        self._attachment = _Attachment(self, supervisor)

    def close(self) -> None:
        try:
            super().close()  # releasing locks needs the member
        finally:
            self._attachment.release()


class _Attachment:
    """Keeps the member running until the client is closed, or the program exits.

    A client that nothing refers to is freed, unless it holds something. The member keeps running
    then: a notebook that opens the store again should not have to restart it. One attachment per
    directory is enough for that.
    """

    _discarded: ClassVar[dict[str, _Attachment]] = {}

    def __init__(self, transport: _InstanceTransport, supervisor: MemberSupervisor) -> None:
        self.supervisor = supervisor
        self._transport_ref = weakref.ref(transport, self._on_discarded)
        self._acquired = transport.acquired  # they refer to the transport
        exit_hooks.register(self._close_at_exit, exit_hooks.Stage.MEMBERS)

    def _on_discarded(self, _: object) -> None:
        if not self.supervisor.latest.is_released:
            older = self._discarded.get(self.supervisor.data_dir)
            self._discarded[self.supervisor.data_dir] = self
            if older is not None:
                exit_hooks.unregister(older._close_at_exit)
                older.supervisor.latest.release_member()

    def _close_at_exit(self) -> None:
        if (transport := self._transport_ref()) is not None:
            transport.close()
        else:
            self.release()

    def release(self) -> None:
        exit_hooks.unregister(self._close_at_exit)
        supervisor = self.supervisor.latest
        try:
            while not supervisor.prepare_to_leave():
                time.sleep(_POLL_SECONDS)
        finally:
            stopped = supervisor.release_member()
        try:
            futures.wait([stopped], supervisor.stop_timeout)
        finally:
            supervisor.kill_if_overdue()


class InstanceClient(_InstanceStatus, Client[bytes]):
    """The client that `local` and `join` return."""


class AsyncInstanceClient(_InstanceStatus, AsyncClient[bytes]):
    """The client that `local_async` and `join_async` return."""


def local(
    data_dir: str | os.PathLike[str], *, wait: bool = True, timeout: float | None = None
) -> InstanceClient:
    """Return a client for a store on this machine, which all processes with this `data_dir` share.

    The first process starts a member, which runs until the last one has closed its client or has
    exited. Requests go through a Unix socket in the directory, so only processes of the same user
    have access, also from other containers. The locks of a process that dies end within a second.
    Keys with ``ttl=`` also expire while the store is stopped. History is kept for an hour, and Git
    ignores the directory. The store refuses further members and logins.

    On Linux 5.1 or later, ``get`` reads recently used keys from shared memory, and is still
    linearizable. Such a read creates no tracing span, and is not in the metrics. Ranges and reads
    of old revisions send a request. The memory grows from about 3 MiB to 69 MiB, once per store.

    What happens in rarer cases:

    - If a process dies, none of its requests takes effect after its locks, leadership and claims
      have ended. A frozen process keeps them for their ``ttl``, and so does a dead client other
      than Kvorum's. Other clients connect to ``unix://data/run/kvorum.sock``.
    - A forked child neither keeps its parent's locks alive nor ends them. But after a fork in C
      code that bypasses Python's hooks, a dead parent's locks last for their ``ttl``, unless the
      child has used the client.
    - If the machine sleeps, holders keep their locks, and keys with ``ttl=`` expire on time. After
      a power cut, or a reboot that sets the clock back, keys live for at most one more ``ttl``.
    - If the member crashes, holders keep their locks, unless its restart takes most of their
      ``ttl``. A lock that was released meanwhile is free once the member is back.
    - While the member restarts or moves to another container, the client's calls wait, but
      ``kvorumctl`` fails and reports that the store is stopped.
    - If the directory is deleted, the client's calls raise InvalidRequest, and its locks are lost.
      New processes get an empty store.
    - A copy of the directory is a separate store, in which nobody holds a lock. Stop the store
      first, or the copy may be damaged.
    - A directory on a file system that several machines can mount, such as NFS, raises
      InvalidRequest, even with ``wait=False``. Only if no other machine ever uses the directory,
      set the environment variable ``KVORUM_SINGLE_MACHINE=1``.

    To continue on several machines, stop all processes, and pass the directory to `join` or to
    ``kvorum up --instances``. You can return to `local` until all other instances have responded.
    After that, this function refuses the directory, and other tools need its new ``kvorumctl.env``.

    The other arguments and the errors are those of `join`.
    """
    options = LocalOptions(data_dir=_check_environment(data_dir), started=time.time())
    return run_instance(options, wait=wait, timeout=_check_timeout(timeout, wait=wait))


def local_async(
    data_dir: str | os.PathLike[str], *, wait: bool = True, timeout: float | None = None
) -> AbstractAsyncContextManager[AsyncInstanceClient]:
    """Do the same as `local` for ``async with``, and return an AsyncClient."""
    options = LocalOptions(data_dir=_check_environment(data_dir), started=time.time())
    return _run_instance_async(options, wait=wait, timeout=_check_timeout(timeout, wait=wait))


def join(
    instances: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    fallback_secrets: Iterable[str | bytes] = (),
    backup_to: str | None = None,
    restore_from: str | None = None,
    encrypt_backups: bool | None = None,
    quota_backend_bytes: int | str | None = None,
    auto_compaction_retention: str | None = None,
    log_level: str | None = None,
    wait: bool = True,
    timeout: float | None = None,
) -> InstanceClient:
    """Form a cluster with the other instances of this application, and return a client for it.

    `instances` has one ``host`` or ``host:port`` for each instance, as a list or separated by
    commas, or is a single DNS name that returns the IP addresses of all instances. Each instance
    uses three consecutive ports, by default 2379 for clients, 2380 for members, and 2381 for
    finding the others. Pass this instance's `address` behind NAT, or if several of the addresses
    belong to this machine.

    `secret` is the same random text of at least 20 characters for all instances, and gives full
    access to the cluster. Repetitions and sequences such as ``abc`` can make it too weak to be
    accepted. A new, empty cluster also refuses text with whitespace, ``$`` or braces, and the path
    of a file. The secret is never sent, stored, logged or put on a command line.
    `fallback_secrets` are accepted, too, so that the secret can be changed in rolling deployments.
    The application logs in as the user ``kvorum``, so members refuse to delete that user, to take
    away its role, or to change its password.

    `data_dir` is a directory that only this instance uses. At the first start, it must be empty,
    missing, or from `local`. Processes that pass the same directory, such as the workers of a web
    server, are one instance: they share its member, which runs until the last of them has left.
    They must pass the same secrets, `backup_to`, `encrypt_backups` and `address`. For the other
    arguments, the newest process's values apply.

    `members` (1, 3 or 5) instances store the data and vote, and the others are only clients. The
    cluster is created once, when all instances in the list are running with empty directories. With
    ``create=False``, this instance only joins an existing cluster. A member that is unreachable for
    `replace_after` seconds is replaced, if an instance without a member is running. If the running
    instances differ in `members`, the largest number applies once enough of them are running. An
    instance only becomes a member if it is in its own list. A DNS name that has twice `members`
    addresses or more cannot create a cluster, because partial responses could create two.

    `backup_to` is the URL of an archive for continuous backups, such as ``s3://bucket/app``. A new
    cluster starts with the newest backups in `restore_from`, if there are any. Otherwise, it starts
    empty, with `quota_backend_bytes`, `auto_compaction_retention` and `log_level`, which
    ``kvorumctl config`` can change later. Without `restore_from`, it is only created if `backup_to`
    has no backups yet. A `restore_from` without backups only means a first start if it is also
    `backup_to`. Otherwise, it is an error unless `backup_to` has backups. So is an archive that
    cannot be read, or a ``file://`` directory that does not exist. A restored cluster serves only
    once its own first backup is in `backup_to`. If all directories are deleted under a running
    application, restart it to restore the backups.

    With ``encrypt_backups=True``, backups are encrypted with a key from `secret`, so **nobody can
    restore them without the secret**. The archive records that choice, and only
    ``encrypt_backups=False`` ends it. A new secret gives a new key and a full backup, and older
    backups then need the old secret in `fallback_secrets`.

    If instances lose their directories one after another, they restore once every listed instance
    and every member that they know of responds, and none has a database or a log, even a damaged
    one. They restore only the cluster that they remember, or one that has replaced it. If an old
    volume returns later, its instance waits and keeps the data.

    To clone a cluster, start empty instances with their own list and `secret`, the original's
    archive as `restore_from`, its secret in `fallback_secrets`, and another archive as `backup_to`.
    Once the clone runs, drop the original's secret, and change `restore_from` to the new archive.

    The member runs in a separate process, which is restarted if it fails and stops with the
    application. This function returns once it is safe to stop another instance. Until then, the
    logger "kvorum.join" warns about what is missing. It also reports failing backups, and changes
    of members at the level INFO. A member is ready once it votes, is up to date, and has been
    reached by all members that serve. An instance without a member is ready once all members are
    running, even if they cannot reach it. It waits up to `replace_after` seconds if one is down.

    The client is closed at the end of its ``with`` block, or when the program exits. If no other
    process uses the member, it then hands over to an instance without one, if there is any, which
    can take 20 seconds. A forked process can use the client, and shares the member from then on.

    With ``wait=False``, this function returns at once, and the client's ``ready`` says when it is
    safe to stop another instance. Calls wait for the cluster as they would in an outage. Errors
    that would be raised as InvalidRequest are logged instead, and the start is retried. A new
    instance beside a cluster of one member is not ready until the cluster has grown, or a minute
    has passed, so that a deployment does not restart the only member too early.

    Raises Unavailable after `timeout` seconds, ValueError for invalid arguments, and InvalidRequest
    if this instance cannot run with these addresses or this directory. If the cluster's only member
    loses its data, the client's calls raise InvalidRequest.
    """
    options = build_join_options(
        instances,
        secret,
        data_dir,
        address,
        members=members,
        replace_after=replace_after,
        create=create,
    )
    options = replace(
        add_fallback_secrets(options, fallback_secrets),
        backup_to=check_archive("backup_to", backup_to),
        restore_from=check_archive("restore_from", restore_from),
        encrypt_backups=_check_encryption(encrypt_backups, backup_to),
        settings=_check_settings(quota_backend_bytes, auto_compaction_retention, log_level),
    )
    client = run_instance(options, wait=wait, timeout=_check_timeout(timeout, wait=wait))
    _joined[options.data_dir] = client
    return client


def find_joined_client(real_path: str) -> InstanceClient | None:
    """Return the client that `join` has returned for a directory, if the program still has it."""
    return _joined.get(real_path)


def get_data_dir(db: Client[Any] | AsyncClient[Any]) -> str | None:
    """Return the directory of a client that comes from `local` or `join`, or None for others."""
    return db._supervisor.data_dir if isinstance(db, _InstanceStatus) else None


def run_instance(options: Options, *, wait: bool, timeout: float | None = None) -> InstanceClient:
    """Do the work of `join`, with options that have been checked."""
    view = create_unconnected_view()
    supervisor = MemberSupervisor(options, view.session, waits=wait)
    client = create_client(InstanceClient, view, _InstanceTransport(view.session, supervisor))
    client._supervisor = supervisor
    try:
        supervisor.start()
        if wait:
            futures.wait([supervisor.ready], timeout)
            supervisor.check_ready()
        else:
            supervisor.wait_for_state()
    except BaseException:
        client.close()
        raise
    return client


def join_async(
    instances: str | Iterable[str],
    *,
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None = None,
    members: int = 3,
    replace_after: float = 60.0,
    create: bool = True,
    fallback_secrets: Iterable[str | bytes] = (),
    backup_to: str | None = None,
    restore_from: str | None = None,
    encrypt_backups: bool | None = None,
    quota_backend_bytes: int | str | None = None,
    auto_compaction_retention: str | None = None,
    log_level: str | None = None,
    wait: bool = True,
    timeout: float | None = None,
) -> AbstractAsyncContextManager[AsyncInstanceClient]:
    """Do the same as `join` for ``async with``, and return an AsyncClient."""
    options = build_join_options(
        instances,
        secret,
        data_dir,
        address,
        members=members,
        replace_after=replace_after,
        create=create,
    )
    options = replace(
        add_fallback_secrets(options, fallback_secrets),
        backup_to=check_archive("backup_to", backup_to),
        restore_from=check_archive("restore_from", restore_from),
        encrypt_backups=_check_encryption(encrypt_backups, backup_to),
        settings=_check_settings(quota_backend_bytes, auto_compaction_retention, log_level),
    )
    return _run_instance_async(options, wait=wait, timeout=_check_timeout(timeout, wait=wait))


@asynccontextmanager
async def _run_instance_async(
    options: Options,
    *,
    wait: bool,
    timeout: float | None,  # noqa: ASYNC109 - its error says what the join was waiting for
) -> AsyncIterator[AsyncInstanceClient]:
    view = create_unconnected_view()
    client = create_client(AsyncInstanceClient, view, AsyncTransport(view.session))
    supervisor = client._supervisor = MemberSupervisor(options, view.session, waits=wait)
    try:
        supervisor.start()
        async with client:
            if wait:
                await asyncio.wait([asyncio.wrap_future(supervisor.ready)], timeout=timeout)
                supervisor.check_ready()
            yield client
    finally:
        try:
            while not supervisor.prepare_to_leave():  # noqa: ASYNC110 - another thread decides that
                await asyncio.sleep(_POLL_SECONDS)
        finally:
            stopped = asyncio.wrap_future(supervisor.release_member())
        try:
            await asyncio.wait([stopped], timeout=supervisor.stop_timeout)
        finally:
            supervisor.kill_if_overdue()


def add_fallback_secrets(options: JoinOptions, secrets: Iterable[str | bytes]) -> JoinOptions:
    if isinstance(secrets, str | bytes) or not isinstance(secrets, Iterable):
        raise TypeError("fallback_secrets must be a list of secrets")
    encoded, problem = [], options.secret_problem
    for secret in secrets:
        encoded.append(encode_secret("each of fallback_secrets", secret))
        problem = problem or find_secret_problem("a fallback secret", secret)
    return replace(options, fallback_secrets=encoded, secret_problem=problem)


def check_archive(name: str, url: str | None) -> str:
    # An unset variable must not turn into a cluster without backups, or into an empty one.
    if url is not None and not check_str(name, url):
        raise ValueError(f"{name} must be a URL, such as s3://bucket/app, or None")
    return url or ""


def _check_encryption(encrypt: bool | None, backup_to: str | None) -> bool | None:
    # Text from an environment variable must not decide this, least of all if it is empty.
    if not isinstance(encrypt, bool | None):
        raise TypeError(f"encrypt_backups must be True, False or None, not {encrypt!r}")
    if encrypt and not backup_to:
        raise ValueError("encrypt_backups has no effect without backup_to")
    return encrypt


def _check_settings(*values: int | str | None) -> dict[str, str]:
    """Return the initial settings by name. ``values`` are in the order of their names."""
    if all(value is None for value in values):
        return {}
    from kvorum._member.config import cluster_settings  # this loads the server's settings

    pairs = zip(cluster_settings.NAMES, values, strict=True)
    settings = {name: str(value) for name, value in pairs if value is not None}
    for name, value in settings.items():
        cluster_settings.check_value(name, value)
    return settings


def _check_timeout(timeout: float | None, *, wait: bool) -> float | None:
    if timeout is not None and not wait:
        raise ValueError("timeout has no effect with wait=False")
    return None if timeout is None else check_seconds("timeout", timeout)


def build_join_options(
    instances: str | Iterable[str],
    secret: str | bytes,
    data_dir: str | os.PathLike[str],
    address: str | None,
    *,
    members: int,
    replace_after: float,
    create: bool,
) -> JoinOptions:
    """Check the arguments of `join`. Raises ValueError, TypeError, InvalidRequest."""
    encoded_secret = encode_secret("secret", secret)
    if members not in (1, 3, 5):
        raise ValueError(f"members must be 1, 3 or 5, not {members!r}")
    if replace_after != math.inf and check_seconds("replace_after", replace_after) < 1:
        raise ValueError(f"replace_after must be at least 1 second, not {replace_after!r}")
    return JoinOptions(
        data_dir=_check_environment(data_dir),
        started=time.time(),
        instances=_parse_instance_addresses(instances),
        secret=encoded_secret,
        secret_problem=find_secret_problem("the secret", secret),
        address="" if address is None else check_str("address", address),
        members=members,
        replace_after=replace_after,
        create=create,
        handover=HANDOVER_SECONDS,
    )


def _check_uwsgi_options() -> None:
    """By default, uWSGI forks without preparing the interpreter, so its workers can hang if threads
    exist. And before 2.0.27, threads only run during requests."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "masterpid"):
        return
    is_parent = uwsgi.masterpid() == os.getpid() or (not uwsgi.masterpid() and uwsgi.numproc > 1)
    if (is_parent and not uwsgi.worker_id()) or not uwsgi.has_threads:
        raise InvalidRequest(
            "Kvorum needs threads, so uWSGI must enable them, and load the application after it"
            " forks: start it with --lazy-apps --enable-threads --die-on-term"
        )


def _check_environment(data_dir: str | os.PathLike[str]) -> str:
    """Return the directory's real path, if this program can run a member."""
    _check_uwsgi_options()
    if not can_spawn_python():
        raise InvalidRequest(
            "the member needs a Python process, but this program is frozen, or there is no"
            f" interpreter in sys.executable ({sys.executable}) or in {sys.exec_prefix}/bin"
        )
    if not isinstance(data_dir, str | os.PathLike):
        raise TypeError(f"data_dir must be a path, not {data_dir!r}")
    if not data_dir:
        raise ValueError("data_dir must not be empty")
    # A deployment may remove a link through which the member was started.
    return os.path.realpath(os.path.expanduser(os.fsdecode(data_dir)))


def _parse_instance_addresses(instances: str | Iterable[str]) -> list[str]:
    """Return the addresses in the first argument of `join`. Raises ValueError, TypeError."""
    is_list = isinstance(instances, Iterable) and not isinstance(instances, str | bytes)
    addresses: list[str] = []
    for item in instances if is_list else [instances]:
        if not isinstance(item, str):
            raise TypeError(f'instances must contain text, such as "10.0.0.1:2379", not {item!r}')
        addresses += filter(None, map(str.strip, item.split(",")))
    if not addresses:
        raise ValueError("instances is empty: pass their addresses, or a DNS name for all")
    return addresses
