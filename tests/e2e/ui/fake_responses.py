"""Fake JSON gateway responses for a three-member cluster.

The data matches the dashboard's design mockups, so that screenshots can be compared with them.
"""

from __future__ import annotations

import math
import random
from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from harness.dashboard.fake_api import HEALTHY_TIME, Json

MIB, GIB, DAY_SECONDS = 1 << 20, 1 << 30, 86_400
DEGRADED_TIME = datetime(2026, 12, 20, 10, 52, 14, tzinfo=UTC)
"""The current time in the degraded scenario, in which n2's disk has been slow for 21 minutes."""


def make_timestamp(text: str, day: int = 20) -> str:
    """Convert "HH:MM" on a day in December 2026 to milliseconds since the epoch."""
    hour, minute = map(int, text.split(":"))
    return to_epoch_ms(datetime(2026, 12, day, hour, minute, tzinfo=UTC))


def to_epoch_ms(time: datetime) -> str:
    return str(int(time.timestamp() * 1000))


def encode_base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def generate_series(mean: float, spread: float, *, seed: int, length: int = 60) -> Iterator[float]:
    """Yield values that fluctuate randomly around ``mean``."""
    rng = random.Random(seed)
    value = mean
    for _ in range(length):
        value += (mean - value) / 3 + rng.uniform(-spread, spread)
        yield value


def make_members_response(now: datetime, *, degraded: bool) -> Json:
    rates = (868, 38, 2254) if degraded else (442, 410, 388)
    behind = (0, 3900, 2) if degraded else (0, 0, 0)
    members = []
    for number, calls in enumerate(rates, 1):
        slow = degraded and number == 2
        syncs = list(generate_series(0.005, 0.0006, seed=number))
        if slow:
            syncs[39:] = generate_series(0.331, 0.01, seed=9, length=21)
        expires_at = to_epoch_ms(now + timedelta(days=64.5 if number == 3 else 212.5))
        ca_cert = {"use": "server CA", "name": "prod", "ends": to_epoch_ms(now + timedelta(3400))}
        members.append(
            {
                "id": str(number),
                "name": f"n{number}",
                "client_urls": [f"https://10.0.0.{number}:2379"],
                "peer_urls": [f"https://10.0.0.{number}:2380"],
                "state": "LEADER" if number == 1 else "FOLLOWER",
                "version": "3.7.0",
                "release": "kvorum 0.9.2",
                "started": make_timestamp(f"08:{5 + 2 * number:02}"),
                "behind": str(behind[number - 1]),
                "sync_p50": 0.29 if slow else 0.001,
                "sync_p99": 0.331 if slow else 0.005,
                "sync_history": syncs,
                "clock_offset": (0.0, 0.01, -0.01)[number - 1],
                "db_size": str(int((0.6 if slow else 0.61) * 8 * GIB)),
                "quota": str(8 * GIB),
                "disk_free": str((214, 209, 211)[number - 1] * GIB),
                "disk_size": str(400 * GIB),
                "certificates": [
                    {"use": "server", "name": f"n{number}", "ends": expires_at},
                    {"use": "peer", "name": f"n{number}", "ends": expires_at},
                    ca_cert,
                ],
                "calls": calls,
                "memory": str(310 * MIB),
                "cpu": 0.24,
                "term": "7",
            }
        )
    return {"members": members}


def make_fact(
    summary: str, detail: str, severity: str = "SOUND", detail_severity: str = "SOUND"
) -> Json:
    return {
        "severity": severity,
        "answer": summary,
        "detail": detail,
        "detail_severity": detail_severity,
    }


FACT_TOPICS = ("WRITES", "FAILURES", "SPACE", "BACKUP", "CERTIFICATES")


def label_facts(*facts: Json) -> list[Json]:
    return [fact | {"question": topic} for topic, fact in zip(FACT_TOPICS, facts, strict=False)]


HEALTHY_DIAGNOSIS: Json = {
    "checks": 14,
    "facts": label_facts(
        make_fact("Writes work", "request p99 9 ms"),
        make_fact("Survives one failure", "3 of 3 members up to date"),
        make_fact("Database full in 41 days", "61% of 8 GiB used"),
        make_fact("Last backup 6 min ago", "tested 8 h ago"),
        make_fact("Certificate expires in 64 days", "on n3"),
    ),
    "next": [
        {
            "rule": "full-soon",
            "severity": "LATER",
            "fault": "The database is filling up.",
            "figures": "It grows by 78 MiB per day, half of it under /app/sessions/.",
            "since": to_epoch_ms(HEALTHY_TIME + timedelta(41)),
            "link": "#/space",
        },
        {
            "rule": "certificate",
            "severity": "LATER",
            "fault": "A certificate on n3 will expire.",
            "figures": "Replace the file before then. No restart is needed.",
            "since": to_epoch_ms(HEALTHY_TIME + timedelta(64)),
            "link": "#/members/n3",
            "column": "certificates",
        },
    ],
}

SLOW_DISK_FINDING: Json = {
    "rule": "slow-disk",
    "severity": "FAILING",
    "fault": "n2's disk is slow.",
    "figures": "Log sync p99 is 331 ms, compared to 5 ms on n1 and n3.",
    "since": make_timestamp("10:31"),
    "command": "kvorumctl member replace n2",
    "member": "n2",
    "column": "sync_p99",
}

DEGRADED_DIAGNOSIS: Json = {
    "facts": label_facts(
        make_fact("Writes work", "request p99 1.9 s on n2", detail_severity="WARNING"),
        make_fact("Cannot survive a failure", "n2 is 3,900 entries behind", "WARNING"),
        make_fact("Database full in 38 days", "62% of 8 GiB used"),
        make_fact("Last backup 31 h ago", "tested 3 days ago", "WARNING"),
        make_fact("Certificate expires in 64 days", "on n3"),
    ),
    "findings": [
        SLOW_DISK_FINDING,
        {
            "rule": "flood",
            "severity": "WARNING",
            "fault": "User app is flooding the cluster.",
            "figures": "10.0.3.7 sends 1,900 requests/s under /app/config/ (62 MB/s, 91% of"
            " traffic). Consider a watch.",
            "since": make_timestamp("10:38"),
            "link": "#/traffic?user=app",
            "user": "app",
            "address": "10.0.3.7",
            "prefix": encode_base64("/app/config/"),
        },
        {
            "rule": "behind",
            "severity": "WARNING",
            "fault": "n2 is 3,900 log entries behind.",
            "figures": "Its disk is slow.",
            "since": make_timestamp("10:33"),
            "link": "#/members/n2",
            "member": "n2",
            "column": "behind",
        },
    ],
}


def make_event(time: str, text: str, severity: str = "SOUND", kind: str = "KEYS") -> Json:
    return {"time": make_timestamp(time), "text": text, "severity": severity, "kind": kind}


HEALTHY_EVENTS: Json = {
    "events": [
        make_event("10:20", "History before 27 Oct compacted, 3 MiB freed", kind="SPACE"),
        make_event("10:16", "Backup of 82 s of changes, 4.1 MiB", kind="SPACE"),
        make_event("10:04", "ops granted role prod-write to user deploy", kind="USERS"),
        make_event("09:58", "deploy wrote 214 keys under /prod/"),
        make_event("09:23", "History before 27 Oct compacted, 4 MiB freed", kind="SPACE"),
        make_event("08:12", "n1 became leader because n3 handed over leadership", kind="MEMBERS"),
        make_event("08:11", "n3 restarted, version 0.9.1 to 0.9.2", kind="MEMBERS"),
        make_event("08:09", "n2 restarted, version 0.9.1 to 0.9.2", kind="MEMBERS"),
        make_event("08:07", "n1 restarted, version 0.9.1 to 0.9.2", kind="MEMBERS"),
    ]
}

DEGRADED_EVENTS: Json = {
    "events": [
        make_event("10:44", "deploy deleted 12 keys under /prod/old/"),
        make_event("10:38", "app went from 44 to 1,900 requests/s", "WARNING", "TRAFFIC"),
        make_event("10:33", "Reads through n2 began to time out", "FAILING", "MEMBERS"),
        make_event("10:31", "n2's log sync time rose from 5 ms to 331 ms", "FAILING", "MEMBERS"),
        make_event("10:20", "History before 27 Oct compacted, 3 MiB freed", kind="SPACE"),
        make_event("10:04", "ops granted role prod-write to user deploy", kind="USERS"),
        make_event("09:58", "deploy wrote 214 keys under /prod/"),
        make_event("08:12", "n1 became leader because n3 handed over leadership", kind="MEMBERS"),
        make_event("03:50", "Backup refused: 403 AccessDenied", "WARNING", "SPACE"),
    ]
}


def make_sender_row(
    user: str, address: str, prefix: str, calls: float, bytes_: float, errors: float = 0
) -> Json:
    row = {"user": user, "address": address, "prefix": encode_base64(prefix)}
    return row | {"calls": calls, "bytes": bytes_, "errors": errors}


HEALTHY_SENDERS = [
    make_sender_row("app", "10.0.3.4", "/app/", 608, 2.6e6),
    make_sender_row("deploy", "10.0.1.20", "/prod/", 301, 1.6e6),
    make_sender_row("kube", "10.0.2.11", "/registry/", 267, 1.2e6),
    make_sender_row("app", "10.0.3.7", "/app/config/", 44, 0.4e6),
    make_sender_row("metrics", "10.0.1.9", "/stats/", 20, 0.1e6),
]
DEGRADED_SENDERS = [
    make_sender_row("app", "10.0.3.7", "/app/config/", 1900, 62.0e6),
    make_sender_row("app", "10.0.3.4", "/app/", 612, 2.7e6),
    make_sender_row("deploy", "10.0.1.20", "/prod/", 340, 1.4e6),
    make_sender_row("kube", "10.0.2.11", "/registry/", 288, 1.4e6),
    make_sender_row("metrics", "10.0.1.9", "/stats/", 20, 0.7e6),
]


def make_traffic_rows(field: str, *rows: tuple[str, float, float, float]) -> list[Json]:
    return [{field: text, "calls": c, "bytes": b, "errors": e} for text, c, b, e in rows]


def make_slow_request(
    time: str, address: str, method: str, name: str, member: str, *rest: Any
) -> Json:
    seconds, step, step_seconds, result = rest
    hour, minute, second = map(int, time.split(":"))
    return {
        "time": to_epoch_ms(datetime(2026, 12, 20, hour, minute, second, tzinfo=UTC)),
        "user": "app",
        "address": address,
        "method": method,
        "key": encode_base64(name.removesuffix(" (prefix)")),
        "is_range": name.endswith("(prefix)"),
        "member": member,
        "seconds": seconds,
        "steps": [
            {"name": step, "seconds": step_seconds},
            {"name": "Sent", "seconds": seconds - step_seconds},
        ],
        "result": result,
    }


SLOWEST_REQUESTS = [
    make_slow_request(
        "10:51:58",
        "10.0.3.5",
        "Range",
        "/app/sessions/9f31c2",
        "n2",
        4.99,
        "Waited for n2 to catch up",
        4.988,
        "timed out",
    ),
    make_slow_request(
        "10:52:04",
        "10.0.3.5",
        "Range",
        "/app/sessions/07be11",
        "n2",
        4.385,
        "Waited for n2 to catch up",
        4.38,
        "ok",
    ),
    make_slow_request(
        "10:51:07",
        "10.0.3.4",
        "Range",
        "/app/sessions/ (prefix)",
        "n1",
        0.927,
        "Read 811,406 keys",
        0.702,
        "ok",
    ),
    make_slow_request(
        "10:38:02", "10.0.3.4", "Txn", "/app/jobs/queue", "n1", 0.059, "Waited in line", 0.038, "ok"
    ),
    make_slow_request(
        "10:44:30", "10.0.3.4", "Put", "/app/sessions/ae0192", "n3", 0.025, "Log sync", 0.012, "ok"
    ),
]


def make_traffic_response(now: datetime, request: Json, *, degraded: bool) -> Json:
    """Build a traffic response. If the request has a filter, also include time series for the
    traffic that matches it."""
    all_calls = list(generate_series(1240, 60, seed=1))
    all_bytes = list(generate_series(5.9e6, 2e5, seed=2))
    filtered_calls, filtered_bytes = (
        list(generate_series(652, 14, seed=3)),
        list(generate_series(3e6, 9e4, seed=4)),
    )
    if degraded:
        all_calls[46:], filtered_calls[46:] = (
            generate_series(3160, 90, seed=5, length=14),
            generate_series(2512, 90, seed=6, length=14),
        )
        all_bytes[46:], filtered_bytes[46:] = (
            generate_series(68.2e6, 2e6, seed=7, length=14),
            generate_series(64.7e6, 2e6, seed=8, length=14),
        )
    series: list[Json] = [{"values": all_calls}, {"quantity": "BYTES", "values": all_bytes}]
    for number in (1, 2, 3):
        values = list(generate_series(0.009, 0.001, seed=10 + number))
        if degraded and number == 2:
            values[39:] = generate_series(1.9, 0.1, seed=20, length=21)
        series.append({"quantity": "SECONDS", "member": f"n{number}", "values": values})
    if {"user", "address", "method", "prefix"} & request.keys():
        if request.get("address") == "10.0.3.7":
            filtered_calls = [44.0] * 46 + list(generate_series(1900, 60, seed=5, length=14))
        series += [
            {"values": filtered_calls, "chosen": True},
            {"quantity": "BYTES", "values": filtered_bytes, "chosen": True},
        ]
    senders = DEGRADED_SENDERS if degraded else HEALTHY_SENDERS
    return {
        "start": to_epoch_ms(now - timedelta(minutes=59)),
        "step": 60,
        "lines": series,
        "senders": senders,
        "all": {
            "calls": math.fsum(s["calls"] for s in senders),
            "bytes": math.fsum(s["bytes"] for s in senders),
        },
        "users": make_traffic_rows(
            "user",
            ("app", 2512, 64.7e6, 12),
            ("deploy", 340, 1.4e6, 0),
            ("kube", 288, 1.4e6, 0),
            ("metrics", 20, 0.7e6, 0),
        ),
        "addresses": make_traffic_rows(
            "address",
            ("10.0.3.7", 1900, 62e6, 0),
            ("10.0.3.4", 548, 2.5e6, 0),
            ("10.0.3.5", 38, 1.2e5, 12),
            ("10.0.3.6", 14, 1e5, 0),
            ("10.0.3.9", 9, 0, 0),
        ),
        "methods": make_traffic_rows(
            "method",
            ("Range", 2420, 64.4e6, 12),
            ("Put", 61, 2e5, 0),
            ("Txn", 29, 1e5, 0),
            ("LeaseKeepAlive", 1, 0, 0),
            ("Watch", 1, 0, 0),
        ),
        "prefixes": make_traffic_rows(
            "prefix",
            (encode_base64("/app/config/"), 1900, 62e6, 0),
            (encode_base64("/app/sessions/"), 560, 2.4e6, 12),
            (encode_base64("/app/jobs/"), 48, 3e5, 0),
            (encode_base64("/app/flags/"), 3, 0, 0),
        ),
        "slowest": SLOWEST_REQUESTS,
    }


def make_prefix_usage(name: str, total_bytes: float, history_percent: int, growth: float) -> Json:
    """Build the space usage entry for a prefix."""
    history = int(total_bytes * history_percent / 100)
    sizes = {"keys": "1000", "live": str(int(total_bytes) - history), "history": str(history)}
    return {"prefix": encode_base64(name), "growth": growth, **sizes}


SPACE_RESPONSE: Json = {
    "size": str(5 * GIB),
    "live": str(int(1.5 * GIB)),
    "history": str(3 * GIB),
    "free": str(int(0.4 * GIB)),
    "quota": str(8 * GIB),
    "full_in": 41.5 * DAY_SECONDS,
    "growth": 78 * MIB,
    "counted": make_timestamp("10:20"),
    "prefixes": [
        make_prefix_usage("/app/sessions/", 1.9 * GIB, 71, 41 * MIB),
        make_prefix_usage("/registry/events/", 1.2 * GIB, 58, 22 * MIB),
        make_prefix_usage("/stats/", 820 * MIB, 93, 11 * MIB),
        make_prefix_usage("/prod/", 310 * MIB, 12, 3 * MIB),
        make_prefix_usage("/app/config/", 33 << 10, 8, 0),
    ],
    "retentions": [
        {"seconds": str(DAY_SECONDS), "revision": "48009117", "freed": str(int(2.8 * GIB))}
    ],
}

LEASES_RESPONSE: Json = {
    "leases": [
        {
            "id": "1",
            "keys": "1",
            "first_key": encode_base64("/locks/deploy"),
            "granted": "1800",
            "left": "845",
            "user": "deploy",
        },
        {
            "id": "2",
            "keys": "2",
            "first_key": encode_base64("/prod/flags/beta"),
            "granted": "604800",
            "left": "280000",
            "user": "ops",
        },
        {
            "id": "3",
            "keys": "811",
            "first_key": encode_base64("/app/x"),
            "granted": "60",
            "left": "40",
            "kept_alive": True,
            "user": "app",
        },
    ],
    "all_leases": "3",
}


def get_key_responses() -> Json:
    """Return the responses for the Keys, Users and Leases pages."""
    from tests.e2e.ui.fake_key_responses import RESPONSES  # avoids a circular import

    return RESPONSES


def make_full_backup(day: int, size: float, changes: float) -> Json:
    return {
        "name": f"full of {day} December",
        "time": make_timestamp("02:50", day),
        "size": str(int(size)),
        "changes_size": str(int(changes)),
        "tested": make_timestamp("03:10", day),
    }


BACKUPS_RESPONSE: Json = {
    "reports": [
        {
            "name": "n2",
            "taking": True,
            "archive": "s3://backup/prod",
            "newest": make_timestamp("10:16"),
        },
        {"name": "n3", "archive": "s3://backup/prod"},
    ],
    "timelines": [
        {
            "begun": make_timestamp("02:50", 18),
            "ended": make_timestamp("10:16"),
            "fulls": [
                make_full_backup(20, 3.9 * GIB, 216 * MIB),
                make_full_backup(19, 3.8 * GIB, 640 * MIB),
                make_full_backup(18, 3.8 * GIB, 612 * MIB),
                make_full_backup(1, 3.1 * GIB, 0),
            ],
        }
    ],
}


def make_cluster_responses(*, degraded: bool) -> dict[str, Any]:
    """Map each API method to a fixed response, or to a function that builds the response from the
    request."""
    now = DEGRADED_TIME if degraded else HEALTHY_TIME
    return {
        "insight/diagnose": (DEGRADED_DIAGNOSIS if degraded else HEALTHY_DIAGNOSIS)
        | make_members_response(now, degraded=degraded),
        "insight/events": DEGRADED_EVENTS if degraded else HEALTHY_EVENTS,
        "insight/traffic": lambda request: make_traffic_response(now, request, degraded=degraded),
        "insight/space": SPACE_RESPONSE,
        "insight/held": LEASES_RESPONSE,
        "insight/queues": {},
        "insight/backups": BACKUPS_RESPONSE,
        **get_key_responses(),
    }
