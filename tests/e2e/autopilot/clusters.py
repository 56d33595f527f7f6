"""Helpers for clusters with an autopilot."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence

from harness.grpc_client import ALARM, PUT, GrpcClient, RpcFailedError, RpcMethod
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import call_with_retry, sort_leader_first, start_cluster
from kvorum._wire.pb import insightpb

MIB = 1 << 20
EVENTS = RpcMethod("/insightpb.Insight/Events", insightpb.EventsRequest, insightpb.EventsResponse)
AUTOPILOT_FLAGS = ("--autopilot", "--autopilot-min-history=1s")


def start_three(members: MemberFactory, quota_mib: int, *flags: str) -> list[MemberProcess]:
    """Start three members, and return them with the leader first."""
    cluster = [members(KVORUM_BINARY, name=f"n{number}") for number in (1, 2, 3)]
    start_cluster(cluster, f"--quota-backend-bytes={quota_mib * MIB}", *flags)
    return sort_leader_first(cluster)


def run_autopilot_command(member: MemberProcess, name: str) -> str:
    command = [f"{KVORUM_BINARY}ctl", f"--endpoints={member.endpoint}", "--command-timeout=30s"]
    return subprocess.check_output([*command, "autopilot", name], text=True)


def fill_until_alarm(member: MemberProcess, keys: int = 4) -> None:
    with GrpcClient(member.endpoint) as client:
        for number in range(10_000):
            try:
                client.call(PUT, key=b"k%d" % (number % keys), value=os.urandom(100_000))
            except RpcFailedError:
                if has_alarm(member):
                    return
    raise AssertionError("the quota was never reached")


def has_alarm(member: MemberProcess) -> bool:
    return bool(call_with_retry(member, ALARM, "UNAVAILABLE").alarms)


def wait_for_recovery(member: MemberProcess, timeout: float = 60) -> None:
    wait_for(lambda: not has_alarm(member), "the end of the alarm", timeout=timeout, interval=0.2)
    call_with_retry(member, PUT, "UNAVAILABLE", key=b"recovered")


def get_events(member: MemberProcess) -> str:
    return "\n".join(event.text for event in call_with_retry(member, EVENTS, "UNAVAILABLE").events)


def wait_for_event(member: MemberProcess, text: str) -> None:
    wait_for(lambda: text in get_events(member), text, interval=0.2)


def count_actions(cluster: Sequence[MemberProcess], kind: str = r"\w+") -> int:
    """Return the number of actions according to the running members' metrics."""
    metrics = "".join(member.http_get("/metrics")[1].decode() for member in cluster)
    counts = re.findall(rf'kvorum_autopilot_actions_total{{action="{kind}"}} (\d+)', metrics)
    assert counts
    return sum(map(int, counts))
