"""Limits the CPU time of the work that no client has requested.

Statistics are postponed as necessary to stay within 5% of a busy member's CPU time. The limit does
not apply to work that an operator requests: backups, an open dashboard, and commands such as
``kvorumctl doctor``.
"""

from __future__ import annotations

from typing import Final

SERVER_CPU_SHARE: Final = 0.02
"""CPU seconds that the sidecar earns for each CPU second of the server. The documentation promises
5%, which leaves a margin for what is not measured, such as the event loop."""
MIN_CORE_SHARE: Final = 0.001
"""Minimum CPU seconds that the sidecar earns per second, so that an idle member's scan finishes."""
MAX_BALANCE_SECONDS: Final = 0.1
"""Maximum CPU seconds to save up, so that a quiet hour is not followed by a burst of work."""


class CpuBudget:
    """``balance`` is the CPU time in seconds that background work may use.

    Work may start only while the balance is positive. Some steps cannot be interrupted, so the
    balance can become negative, which delays the next step. The share therefore holds on average,
    whatever a step costs.
    """

    def __init__(self) -> None:
        self.balance = MAX_BALANCE_SECONDS
        self._last_report: tuple[float, float] | None = None

    def earn(self, unix_time: float, server_cpu: float, *, report_cost: float) -> None:
        """Add the share of what the server has used since its last report. ``server_cpu`` is its
        total CPU time. Reports cannot be postponed, so their cost is deducted first."""
        last_time, last_cpu = self._last_report or (unix_time, server_cpu)
        self._last_report = unix_time, server_cpu
        share = SERVER_CPU_SHARE * (server_cpu - last_cpu) - report_cost
        # The clock may have been set back.
        minimum = MIN_CORE_SHARE * max(0.0, unix_time - last_time)
        self.balance = min(MAX_BALANCE_SECONDS, self.balance + max(share, minimum))

    def spend(self, seconds: float) -> None:
        self.balance -= seconds
