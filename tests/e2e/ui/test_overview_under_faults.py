"""Kill, freeze and restart members at random, and read the overview all the time.

It must never call a member healthy that has been stopped for ten seconds, or that it has already
shown as offline.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from random import Random
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

import pytest

from harness.polling import wait_for
from kvorum.testing import Cluster, Member

if TYPE_CHECKING:
    from playwright.sync_api import Page

    from harness.dashboard.browser import DashboardTab

NOTICE_SECONDS: Final = 10.0
READ_OVERVIEW_SCRIPT: Final = """() => {
  const read = (selector) => [...document.querySelectorAll(selector)].map((node) => node.textContent.trim());
  const rows = 'table[aria-label="Members"] tbody';
  return [read("h1").join(), read(`${rows} th`), read(`${rows} th + td`), read(".facts, .findings").join(), read(".findings li.quiet").join()];
}"""  # noqa: E501
NO_MAJORITY_PATTERN: Final = "Writes are refused|Cannot tell|State unknown|is not responding"


class Overview(NamedTuple):
    """What the page says at one moment."""

    headline: str
    names: list[str]
    states: list[str]
    summary: str
    good_news: str

    def get_state(self, member: Member) -> str:
        return self.states[self.names.index(member.name)]

    def calls_healthy(self, member: Member) -> bool:
        return (
            not self.get_state(member).startswith(("offline", "unknown"))
            or re.search("3 of 3 members|No problems found", self.summary) is not None
            or member.name in self.good_news
        )


class FaultStory:
    """Stops and starts members, and checks the page until it has caught up with each step."""

    def __init__(self, cluster: Cluster, host: Member, page: Page) -> None:
        self._members, self._host, self._page = cluster.members, host, page
        self._deadlines: dict[Member, float] = {}
        """For each member that is stopped: from when the page must know it."""
        self._frozen: set[Member] = set()

    def freeze(self, member: Member) -> None:
        print(f"freeze {member.name}")
        member.pause()
        self._frozen.add(member)
        self._deadlines[member] = monotonic() + NOTICE_SECONDS

    def kill(self, member: Member) -> None:
        print(f"kill {member.name}")
        member.kill()
        self._deadlines[member] = monotonic() + NOTICE_SECONDS

    def revive(self, member: Member) -> None:
        print(f"revive {member.name}")
        del self._deadlines[member]
        if member in self._frozen:
            self._frozen.remove(member)
            member.resume()
        else:
            member.restart()

    def take_random_step(self, rng: Random) -> None:
        member = rng.choice(self._members)
        step = self.revive if member in self._deadlines else rng.choice((self.freeze, self.kill))
        step(member)

    def watch(self, min_seconds: float = 0.0) -> None:
        end = monotonic() + min_seconds
        wait_for(lambda: self._is_up_to_date(self._check()) and monotonic() >= end, "overview")

    def _check(self) -> Overview:
        read_at = monotonic()
        overview = Overview(*self._page.evaluate(READ_OVERVIEW_SCRIPT))
        for member, deadline in self._deadlines.items():
            assert read_at < deadline or not overview.calls_healthy(member), (member.name, overview)
            if overview.get_state(member).startswith("offline"):
                self._deadlines[member] = min(deadline, read_at)
        return overview

    def _is_up_to_date(self, overview: Overview) -> bool:
        healthy = set(filter(overview.calls_healthy, self._members))
        if self._host in self._deadlines:
            return not healthy
        if len(self._deadlines) > 1:
            is_reported = re.search(NO_MAJORITY_PATTERN, overview.headline) is not None
            return is_reported and healthy.isdisjoint(self._deadlines)
        running = set(self._members).difference(self._deadlines)
        return overview.headline == "Writes work" and healthy == running


@pytest.mark.parametrize(
    ("steps", "max_pause_seconds"), [(2, 0), pytest.param(40, 15, marks=pytest.mark.long)]
)
def test_overview_never_calls_stopped_member_healthy(
    open_tab: Callable[..., DashboardTab],
    kvorum_cluster: Cluster,
    seed: int,
    steps: int,
    max_pause_seconds: int,
) -> None:
    rng = Random(seed)
    host, *others = rng.sample(kvorum_cluster.members, 3)
    page = open_tab(host.url).open()
    page.get_by_text("3 of 3 members up to date").wait_for()
    story = FaultStory(kvorum_cluster, host, page)
    # Chance rarely freezes both other members. The host then cannot tell who is at fault.
    for member in others:
        story.freeze(member)
        story.watch()
    for _ in range(steps):
        story.take_random_step(rng)
        story.watch(rng.choice((0, rng.uniform(0, max_pause_seconds))))
