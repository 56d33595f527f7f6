"""Health checks at /health, /livez and /readyz, for this member and its cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.h2.server.http import (
    NO_SNIFF,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    method_not_allowed,
    text_response,
)
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.telemetry import HealthMetrics
from kvorum.member.api.http.kit import PLAIN_TEXT, query_of
from kvorum.member.backend import CorruptRecord
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.server import Server

lg = get_logger()


class CheckFailed(Exception):
    """Raised when a check fails. The message says why."""


HealthCheck = Callable[[], Awaitable[None]]
FIRST_KEY: Final = b"\x00"


class HealthChecks:
    """The health checks and their paths. Results are counted in `metrics`."""

    def __init__(self, server: Server, metrics: HealthMetrics) -> None:
        self._server = server
        self._metrics = metrics
        # These checks do not depend on other members. A supervisor restarts a member that fails
        # /livez, which would not restore a lost quorum.
        livez: dict[str, HealthCheck] = {"serializable_read": self._read_here}
        # As in etcd, the NOSPACE alarm does not count, because reads still work, and so do deletes,
        # with which clients can free space.
        readyz: dict[str, HealthCheck] = {
            "data_corruption": self._no_corruption,
            # If only the linearizable read fails, this member's database is not the problem.
            "serializable_read": self._read_here,
            "linearizable_read": self._read_through_consensus,
            "non_learner": self._no_learner,
        }
        self._groups: dict[str, Mapping[str, HealthCheck]] = {"livez": livez, "readyz": readyz}

    def routes(self) -> dict[str, HttpHandler]:
        """Return the handlers by path: one for each group of checks, and one for each check in
        it."""
        routes: dict[str, HttpHandler] = {"/health": self.health}
        for group, checks in self._groups.items():
            routes[f"/{group}"] = partial(self._run, group, list(checks))
            for name in checks:
                routes[f"/{group}/{name}"] = partial(self._run, group, [name])
        return routes

    # /health, the older form

    async def health(self, request: HttpRequest) -> HttpResponse:
        if request.method != "GET":
            lg.warn("/health error", status_code=405)
            return method_not_allowed("GET")
        query = query_of(request)
        serializable = query.get("serializable", [""])[0] == "true"
        reason = await self._why_unhealthy(query.get("exclude", []), serializable)
        fields = {"health": "false" if reason else "true", "reason": reason}
        body = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
        if reason:
            self._metrics.failures.value += 1
            lg.warn("/health error", output=body, status_code=503)
            return text_response(503, body)
        self._metrics.successes.value += 1
        return HttpResponse(200, body.encode(), [PLAIN_TEXT])

    async def _why_unhealthy(self, excluded: Sequence[str], serializable: bool) -> str:
        """Return the first reason why the member is unhealthy, or an empty text if it is
        healthy."""
        for alarm in self._server.state.alarms.get():
            name = alarm_name(alarm.alarm)
            if name not in excluded:
                lg.warn("serving /health false due to an alarm", alarm=name)
                return f"ALARM {name}"
        if not serializable and not self._server.consensus.raft.leader:
            lg.warn("serving /health false; no leader")
            return "RAFT NO LEADER"
        try:
            await (self._read_here() if serializable else self._read_through_consensus())
        except CheckFailed as failure:
            lg.warn("serving /health false; Range fails", error=failure)
            return f"RANGE ERROR:{failure}"
        return ""

    # /livez and /readyz

    async def _run(self, group: str, names: list[str], request: HttpRequest) -> HttpResponse:
        if request.method != "GET":
            lg.warn("Health request error", path=request.path, status_code=405)
            return method_not_allowed("GET")
        query = query_of(request)
        chosen = names
        # Checks can be excluded only from a group, not from the path of a single check.
        if request.path.strip("/") == group:
            chosen = _without(names, query.get("exclude", []))
        results = [(name, await self._result(group, name)) for name in chosen]
        lines = "".join(
            f"[-]{name} failed: {why}\n" if why else f"[+]{name} ok\n" for name, why in results
        )
        if any(why for _, why in results):
            lg.error("Health check error", path=request.path, reason=lines, status_code=503)
            return text_response(503, lines)
        body = f"{lines}ok\n" if "verbose" in query else "ok\n"
        return HttpResponse(200, body.encode(), [PLAIN_TEXT, NO_SNIFF])

    async def _result(self, group: str, name: str) -> str:
        """Return why the check failed, or an empty text if it passed."""
        why = ""
        try:
            await self._groups[group][name]()
        except CheckFailed as failure:
            why = str(failure) or "unknown"
        status = "error" if why else "success"
        self._metrics.last.with_labels(group, name).value = 0 if why else 1
        self._metrics.checks.with_labels(group, name, status).value += 1
        return why

    # The checks

    async def _no_corruption(self) -> None:
        if self._server.state.alarms.get(pb.CORRUPT):
            raise CheckFailed("alarm activated: CORRUPT")

    async def _no_learner(self) -> None:
        if self._server.state.cluster.is_learner():
            raise CheckFailed("not supported for learner")

    async def _read_here(self) -> None:
        if (refusal := self._server.repair.refusal) is not None:
            raise CheckFailed(refusal.message)
        try:
            self._server.state.store.range_kvs(FIRST_KEY, b"", limit=1)
        except (EtcdError, CorruptRecord) as error:
            raise CheckFailed(str(error)) from error

    async def _read_through_consensus(self) -> None:
        server = self._server
        try:
            # In etcd, all linearizable reads wait for the current write to the log, so this check
            # fails as soon as the disk hangs. Kvorum's reads do not wait, except for this one.
            async with asyncio.timeout(server.config.request_timeout):
                await server.consensus.writer.until_it_moves()
        except TimeoutError as error:
            raise CheckFailed(errors.Timeout.message) from error
        try:
            await until_fresh(server.consensus.reads)
        except (EtcdError, RequestFailed) as error:
            raise CheckFailed(str(error)) from error
        await self._read_here()


def _without(names: list[str], excluded: Sequence[str]) -> list[str]:
    missing = sorted(set(filter(None, excluded)).difference(names))
    if missing:
        quoted = ",".join(f'"{name}"' for name in missing)
        lg.warn("some health checks cannot be excluded", missing_health_checks=quoted)
    return [name for name in names if name not in excluded]


def alarm_name(kind: int) -> str:
    """Return the name of an alarm: NOSPACE, CORRUPT, or UNKNOWN for kinds from later versions."""
    if kind == pb.NOSPACE:
        return "NOSPACE"
    return "CORRUPT" if kind == pb.CORRUPT else "UNKNOWN"
