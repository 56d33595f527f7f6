"""Health checks at /health, /livez and /readyz, for this member and its cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import HealthMetrics
from kvorum._member.api.http.handler_utils import TEXT_CONTENT_TYPE, parse_query
from kvorum._member.backend import CorruptRecordError
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.server import Server
from kvorum._wire.http2.server.http_messages import (
    NO_SNIFF,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    method_not_allowed_response,
    text_response,
)
from kvorum._wire.pb import etcdserverpb as pb

lg = get_logger()


class HealthCheckError(Exception):
    """Raised when a check fails. The message says why."""


HealthCheck = Callable[[], Awaitable[None]]
FIRST_KEY: Final = b"\x00"


class HealthCheckHandler:
    """The health checks and their paths. Results are counted in `metrics`."""

    def __init__(self, server: Server, metrics: HealthMetrics) -> None:
        self._server = server
        self._metrics = metrics
        # These checks do not depend on other members. A supervisor restarts a member that fails
        # /livez, which would not restore a lost quorum.
        livez: dict[str, HealthCheck] = {"serializable_read": self._check_serializable_read}
        # As in etcd, the NOSPACE alarm does not count, because reads still work, and so do deletes,
        # with which clients can free space.
        readyz: dict[str, HealthCheck] = {
            "data_corruption": self._check_corruption_alarm,
            # If only the linearizable read fails, this member's database is not the problem.
            "serializable_read": self._check_serializable_read,
            "linearizable_read": self._check_linearizable_read,
            "non_learner": self._check_not_learner,
        }
        self._groups: dict[str, Mapping[str, HealthCheck]] = {"livez": livez, "readyz": readyz}

    def build_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers by path: one for each group of checks, and one for each check in
        it."""
        routes: dict[str, HttpHandler] = {"/health": self.handle_health}
        for group, checks in self._groups.items():
            routes[f"/{group}"] = partial(self._handle_probe, group, list(checks))
            for name in checks:
                routes[f"/{group}/{name}"] = partial(self._handle_probe, group, [name])
        return routes

    # /health, the older form

    async def handle_health(self, request: HttpRequest) -> HttpResponse:
        if request.method != "GET":
            lg.warn("/health error", status_code=405)
            return method_not_allowed_response("GET")
        query = parse_query(request)
        serializable = query.get("serializable", [""])[0] == "true"
        reason = await self._get_unhealthy_reason(query.get("exclude", []), serializable)
        fields = {"health": "false" if reason else "true", "reason": reason}
        body = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
        if reason:
            self._metrics.failures.value += 1
            lg.warn("/health error", output=body, status_code=503)
            return text_response(503, body)
        self._metrics.successes.value += 1
        return HttpResponse(200, body.encode(), [TEXT_CONTENT_TYPE])

    async def _get_unhealthy_reason(self, excluded: Sequence[str], serializable: bool) -> str:
        """Return the first reason why the member is unhealthy, or an empty string if it is
        healthy."""
        for alarm in self._server.state.alarms.get():
            name = get_alarm_name(alarm.alarm)
            if name not in excluded:
                lg.warn("serving /health false due to an alarm", alarm=name)
                return f"ALARM {name}"
        if not serializable and not self._server.consensus.raft.leader:
            lg.warn("serving /health false; no leader")
            return "RAFT NO LEADER"
        try:
            await (
                self._check_serializable_read() if serializable else self._check_linearizable_read()
            )
        except HealthCheckError as failure:
            lg.warn("serving /health false; Range fails", error=failure)
            return f"RANGE ERROR:{failure}"
        return ""

    # /livez and /readyz

    async def _handle_probe(
        self, group: str, names: list[str], request: HttpRequest
    ) -> HttpResponse:
        if request.method != "GET":
            lg.warn("Health request error", path=request.path, status_code=405)
            return method_not_allowed_response("GET")
        query = parse_query(request)
        selected = names
        # Checks can be excluded only from a group, not from the path of a single check.
        if request.path.strip("/") == group:
            selected = _exclude_checks(names, query.get("exclude", []))
        results = [(name, await self._run_check(group, name)) for name in selected]
        lines = "".join(
            f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n"
            for name, reason in results
        )
        if any(reason for _, reason in results):
            lg.error("Health check error", path=request.path, reason=lines, status_code=503)
            return text_response(503, lines)
        body = f"{lines}ok\n" if "verbose" in query else "ok\n"
        return HttpResponse(200, body.encode(), [TEXT_CONTENT_TYPE, NO_SNIFF])

    async def _run_check(self, group: str, name: str) -> str:
        """Return why the check failed, or an empty string if it passed."""
        reason = ""
        try:
            await self._groups[group][name]()
        except HealthCheckError as failure:
            reason = str(failure) or "unknown"
        status = "error" if reason else "success"
        self._metrics.last_result.with_labels(group, name).value = 0 if reason else 1
        self._metrics.checks.with_labels(group, name, status).value += 1
        return reason

    # The checks

    async def _check_corruption_alarm(self) -> None:
        if self._server.state.alarms.get(pb.CORRUPT):
            raise HealthCheckError("alarm activated: CORRUPT")

    async def _check_not_learner(self) -> None:
        if self._server.state.cluster.is_learner():
            raise HealthCheckError("not supported for learner")

    async def _check_serializable_read(self) -> None:
        if (refusal := self._server.health.rejection_error) is not None:
            raise HealthCheckError(refusal.message)
        try:
            self._server.state.store.get(FIRST_KEY)
        except (EtcdError, CorruptRecordError) as error:
            raise HealthCheckError(str(error)) from error

    async def _check_linearizable_read(self) -> None:
        server = self._server
        try:
            # In etcd, all linearizable reads wait for the current write to the log, so this check
            # fails as soon as the disk hangs. Kvorum's other reads only wait for a slow write.
            async with asyncio.timeout(server.config.request_timeout):
                await server.consensus.writer.wait_for_progress()
        except TimeoutError as error:
            raise HealthCheckError(errors.Timeout.message) from error
        try:
            await wait_for_read_index(server.consensus.reads)
        except (EtcdError, RequestFailedError) as error:
            raise HealthCheckError(str(error)) from error
        await self._check_serializable_read()


def _exclude_checks(names: list[str], excluded: Sequence[str]) -> list[str]:
    missing = sorted(set(filter(None, excluded)).difference(names))
    if missing:
        quoted = ",".join(f'"{name}"' for name in missing)
        lg.warn("some health checks cannot be excluded", missing_health_checks=quoted)
    return [name for name in names if name not in excluded]


def get_alarm_name(alarm_type: int) -> str:
    """Return the name of an alarm: NOSPACE, CORRUPT, or UNKNOWN for kinds from later versions."""
    if alarm_type == pb.NOSPACE:
        return "NOSPACE"
    return "CORRUPT" if alarm_type == pb.CORRUPT else "UNKNOWN"
