"""However many questions clients ask, few are answered at a time, and nobody is asked in vain."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from kvorum.embed import Member
from kvorum.member.server.sidecar.requests import AT_A_TIME, MAX_WAITING
from kvorum.sidecar.insight.questions import Question
from tests.harness.embedded import serving, story
from tests.harness.loops import until
from tests.harness.observing import insight_of
from tests.harness.users import checking_users
from tests.integration.sidecar.insight.insight_kit import QUESTIONS, ask, insight


class Slow(Question):
    """Answers when the test says so, and counts how many wait for it."""

    working = 0

    def __init__(self, former: Question, response: Any, gate: asyncio.Event) -> None:
        super().__init__(former.insight)
        self.request = former.request  # type: ignore[misc]
        self.response, self.gate = response, gate

    async def here(self, request: Any) -> Any:
        Slow.working += 1
        await self.gate.wait()
        Slow.working -= 1
        return self.response()


async def slow_down(member: Member, *rpcs: Any) -> asyncio.Event:
    """Have these questions answered only after the event."""
    questions, gate = (await insight_of(member))._questions, asyncio.Event()
    for rpc in rpcs:
        questions[rpc.name] = Slow(questions[rpc.name], rpc.response, gate)
    return gate


@story
async def test_all_methods_stand_in_one_queue(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        gate = await slow_down(member, *QUESTIONS)
        calls = [asyncio.create_task(ask(client, rpc.name)) for rpc in QUESTIONS * 3]
        queue = member.server.insight._places._waiting
        await until(lambda: len(queue) + Slow.working == len(calls))
        assert Slow.working == AT_A_TIME
        gate.set()
        await asyncio.gather(*calls)
        assert Slow.working == 0


@story
async def test_only_so_many_may_wait(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        gate = await slow_down(member, next(rpc for rpc in QUESTIONS if rpc.name == "Space"))
        most = AT_A_TIME + MAX_WAITING
        calls = [asyncio.create_task(ask(client, "Space")) for _ in range(most + 10)]
        await until(lambda: sum(call.done() for call in calls) == 10)
        gate.set()
        found = await asyncio.gather(*calls, return_exceptions=True)
        refused = [one for one in found if isinstance(one, BaseException)]
        assert len(refused) == 10
        assert "too many requests" in str(refused[0])


@story
async def test_whatever_users_without_a_role_ask_is_gathered_once(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        roleless = await site.client("roleless")
        await roleless.call(insight("Events"))
        known = await insight_of(site.member)
        question: Any = known._questions["Events"]
        gathered, gather = 0, question.here

        async def here(request: Any) -> Any:
            nonlocal gathered
            gathered += 1
            return await gather(request)

        question.here = here
        known._overviews["Events", False]._ended = float("inf")  # the clock stands still
        many = (roleless.call(insight("Events"), since=number) for number in range(50))
        answers = await asyncio.gather(*many)
        assert gathered == 0
        assert answers[0].events == answers[-1].events
