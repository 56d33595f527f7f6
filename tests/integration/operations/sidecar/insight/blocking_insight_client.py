"""Blocking calls to the Insight service of members that run as subprocesses."""

from __future__ import annotations

from typing import TypeVar

import grpc
from google.protobuf.message import Message

from kvorum import Client, QuotaExceeded
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Member

ResponseT = TypeVar("ResponseT", bound=Message)


def call_insight(
    member: Member, method: str, request: Message, response_type: type[ResponseT]
) -> ResponseT:
    """Call an Insight method on one member and return the response."""
    with grpc.insecure_channel(member.endpoint) as channel:
        call = channel.unary_unary(f"/insightpb.Insight/{method}")
        return response_type.FromString(call(request.SerializeToString(), timeout=30))


def fetch_member_reports(member: Member) -> dict[str, pb.MemberReport]:
    """Return the reports that ``member`` has for all members, keyed by name."""
    response = call_insight(member, "Members", pb.MembersRequest(), pb.MembersResponse)
    return {report.name: report for report in response.members}


def fill_database(db: Client) -> None:
    """Write until the database is full."""
    for number in range(100):
        try:
            db.put(f"k{number}", "x" * 100_000)
        except QuotaExceeded:
            return
    raise AssertionError("the quota was never exceeded")
