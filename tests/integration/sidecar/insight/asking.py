"""Questions to the service Insight of members that run in processes of their own."""

from __future__ import annotations

from typing import TypeVar

import grpc
from google.protobuf.message import Message

from kvorum import Client, Full
from kvorum.common.pb import insightpb as pb
from kvorum.testing import Member

M = TypeVar("M", bound=Message)


def ask(member: Member, method: str, request: Message, answer: type[M]) -> M:
    """The answer of one member."""
    with grpc.insecure_channel(member.endpoint) as channel:
        call = channel.unary_unary(f"/insightpb.Insight/{method}")
        return answer.FromString(call(request.SerializeToString(), timeout=30))


def reports(member: Member) -> dict[str, pb.MemberReport]:
    """What a member knows of all, by name."""
    found = ask(member, "Members", pb.MembersRequest(), pb.MembersResponse)
    return {report.name: report for report in found.members}


def fill(db: Client) -> None:
    """Write until the database is full."""
    for number in range(100):
        try:
            db.put(f"k{number}", "x" * 100_000)
        except Full:
            return
    raise AssertionError("there is no quota")
