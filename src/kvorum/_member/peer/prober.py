"""Check every few seconds whether a peer is running, measure the round trip time, and compare
clocks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime
from typing import Final

from kvorum._common import log
from kvorum._common.gocompat.json import parse_json
from kvorum._common.supervision import run_with_restarts
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext

PROBE_PATH: Final = "/raft/probing"

_ROUND_TRIPPER_NAME: Final = "ROUND_TRIPPER_RAFT_MESSAGE"
"""The name of this prober in etcd's logs. etcd has a second one, for the connections that snapshots
use."""
_STARTUP_GRACE_SECONDS: Final = 5.0
"""Failed probes are not logged during the first seconds, because the peer may still be starting."""
_DRIFT_WARNING_INTERVAL_SECONDS: Final = 30.0
"""Minimum seconds between two warnings about the peer's clock."""
_MAX_DRIFT_SECONDS: Final = 1.0
"""Maximum clock difference without a warning, in seconds, as in etcd."""


class Prober:
    """Probes one peer until it is stopped. ``on_response`` is called when the peer responds."""

    def __init__(
        self, ctx: TransportContext, peer_state: RemotePeerState, on_response: Callable[[], None]
    ) -> None:
        self._ctx = ctx
        self._peer_state = peer_state
        self._on_response = on_response
        self._failures = 0
        """Number of failed probes. After each failure, the next URL of the peer is used."""
        self._rtt = 0.0
        self._log_failures_after = ctx.loop.time() + _STARTUP_GRACE_SECONDS
        self._next_drift_warning_at = 0.0
        self._rtt_histogram = ctx.metrics.round_trip.with_labels(peer_state.id_hex)
        self._drift_gauge = ctx.metrics.clock_difference
        self._task = ctx.spawn_task(run_with_restarts(self._run))

    def stop(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._ctx.timing.probe)
            await self._probe()

    async def _probe(self) -> None:
        ctx, timing = self._ctx, self._ctx.timing
        urls = self._peer_state.picker.urls
        url = str(urls[self._failures % len(urls)])
        started_at = ctx.perf_counter()
        try:
            response = await ctx.http.request(
                "GET", url, PROBE_PATH, timeout=timing.idle, max_body=4096
            )
            peer_time = _parse_peer_time(response.status, response.body)
        except (OSError, ValueError) as error:
            self._failures += 1
            if ctx.loop.time() >= self._log_failures_after:
                reason = str(error) or type(error).__name__
                ctx.lg.warn(
                    "prober detected unhealthy status", **self._build_log_fields(), error=reason
                )
            return
        self._on_response()
        self._rtt = ctx.perf_counter() - started_at
        self._rtt_histogram.observe(self._rtt)
        self._check_clock_drift(peer_time)

    def _check_clock_drift(self, peer_time: float) -> None:
        """Warn if the clocks differ. ``peer_time`` was read about half a round trip ago."""
        ctx = self._ctx
        drift = ctx.time_ns() / 1e9 - peer_time - self._rtt / 2
        self._drift_gauge.with_labels(self._peer_state.id_hex).value = drift
        # The two halves can be very unequal, for example if the first includes a DNS lookup.
        min_drift = abs(drift) - self._rtt / 2
        if min_drift > _MAX_DRIFT_SECONDS and ctx.loop.time() >= self._next_drift_warning_at:
            self._next_drift_warning_at = ctx.loop.time() + _DRIFT_WARNING_INTERVAL_SECONDS
            ctx.lg.warn(
                "prober found high clock drift",
                **self._build_log_fields(),
                clock_drift=log.to_duration(drift),
            )

    def _build_log_fields(self) -> dict[str, object]:
        return {
            "round_tripper_name": _ROUND_TRIPPER_NAME,
            "remote_peer_id": self._peer_state.id_hex,
            "rtt": log.to_duration(self._rtt),
        }


def _parse_peer_time(status: int, body: bytes) -> float:
    """Return the peer's Unix time in seconds. Raises ValueError unless the peer reports that it is
    healthy."""
    if status != 200:
        raise ValueError(f"unexpected http status {status}")
    fields = parse_json(body)
    if not isinstance(fields, dict) or fields.get("OK") is not True:
        raise ValueError("the peer reports that it is unhealthy")
    return datetime.fromisoformat(str(fields.get("Now"))).timestamp()
