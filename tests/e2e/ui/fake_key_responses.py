"""Fake responses for the Keys, Users and Leases pages, matching their design mockups."""

from __future__ import annotations

import json
from base64 import b64decode
from typing import Any

from tests.e2e.ui.fake_responses import (
    GIB,
    LEASES_RESPONSE,
    MIB,
    Json,
    encode_base64,
    make_timestamp,
)

KIB = 1 << 10
CURRENT_REVISION = "48120999"

_PREFIX_STATS: dict[str, tuple[int, float, int, float]] = {
    "/app/": (812_044, 1.9 * GIB, 71, 41 * MIB),
    "/locks/": (17, 2.4 * KIB, 99, 0),
    "/prod/": (9_120, 310 * MIB, 12, 3 * MIB),
    "/registry/": (88_412, 1.5 * GIB, 55, 24 * MIB),
    "/stats/": (294_718, 820 * MIB, 93, 11 * MIB),
    "/app/config/": (214, 33 * KIB, 8, 0),
    "/app/jobs/": (424, 2.1 * MIB, 64, 40 * KIB),
    "/app/sessions/": (811_406, 1.9 * GIB, 71, 41 * MIB),
    "/app/config/regions/": (211, 26 * KIB, 4, 0),
    "/prod/flags/": (112, 40 * KIB, 31, 0),
    "/prod/hosts/": (8_806, 309 * MIB, 12, 3 * MIB),
    "/prod/settings/": (202, 920 * KIB, 44, 0),
    "/registry/configmaps/": (2_208, 61 * MIB, 20, MIB),
    "/registry/deployments/": (1_904, 44 * MIB, 83, 0),
    "/registry/events/": (70_116, 1.2 * GIB, 58, 22 * MIB),
    "/registry/leases/": (312, 3.8 * MIB, 97, 0),
    "/registry/pods/": (6_033, 140 * MIB, 66, MIB),
    "/registry/secrets/": (4_110, 18 * MIB, 9, 0),
    "/registry/services/": (3_729, 12 * MIB, 7, 0),
}
_KEY_STATS = {
    "/app/config/database.json": (1229, 14),
    "/app/config/features.yaml": (4915, 31),
    "/app/config/limits.yaml": (610, 2),
    "/app/config/regions/eu-central.json": (122, 1),
    "/app/config/regions/eu-north.json": (124, 1),
    "/app/config/regions/eu-west.json": (121, 3),
}


def _make_prefix_node(name: str) -> Json:
    keys, total_bytes, history_percent, growth = _PREFIX_STATS[name]
    history = int(total_bytes * history_percent / 100)
    sizes = {"keys": str(keys), "live": str(int(total_bytes) - history), "history": str(history)}
    hourly_growth = (
        [growth / 24 * (0.8 + hour / 30) for hour in range(7)] if growth > 10 * MIB else []
    )
    size = sizes | {"growth": growth, "growth_history": hourly_growth}
    return {"name": encode_base64(name), "keys": str(keys), "size": size}


def _make_key_node(name: str) -> Json:
    size, version = _KEY_STATS[name]
    node = {"name": encode_base64(name), "is_key": True, "keys": "1"}
    return node | {"value_size": str(size), "version": str(version)}


def make_tree_response(request: Json) -> Json:
    """Return the direct children of the requested prefix, as a real member would."""
    prefix = b64decode(request.get("prefix", "")).decode()
    descendants = {
        name for name in (*_PREFIX_STATS, *_KEY_STATS) if name.startswith(prefix) and name != prefix
    }
    depth = prefix.count("/") + (not prefix)
    names = sorted(n for n in descendants if n.removesuffix("/").count("/") == depth)
    nodes = [
        _make_prefix_node(name) if name in _PREFIX_STATS else _make_key_node(name) for name in names
    ]
    all_keys = sum(int(node["keys"]) for node in nodes)
    if prefix in _PREFIX_STATS:
        all_keys = _PREFIX_STATS[prefix][0]
    more = prefix == "/app/config/regions/"
    return {"nodes": nodes, "keys": str(all_keys), "more": more}


def _make_config_json(**pool: Any) -> str:
    return json.dumps(
        {
            "host": "db.prod.internal",
            "port": 5432,
            "name": "app",
            "pool": pool,
            "tls": {"mode": "verify-full", "ca": "/etc/ssl/db-ca.pem"},
            "replicas": ["db-r1.prod.internal", "db-r2.prod.internal"],
            "log": {"slow": "200ms", "level": "info"},
        },
        indent=2,
    )


_KEY_HISTORY = [
    (
        14,
        make_timestamp("10:04"),
        "deploy",
        _make_config_json(min=4, max=40, wait="5s", recycle="30m"),
    ),
    (13, make_timestamp("16:20", 18), "deploy", _make_config_json(min=4, max=20)),
    (12, make_timestamp("09:02", 18), "ops", _make_config_json(min=4, max=10)),
    (11, make_timestamp("11:47", 11), "deploy", _make_config_json(min=2, max=10)),
    (10, make_timestamp("08:15", 2), "deploy", _make_config_json(min=2, max=8)),
]


def make_versions_response(request: Json) -> Json:
    name = b64decode(request["key"]).decode()
    if name != "/app/config/database.json":
        return {"header": {"revision": CURRENT_REVISION}}
    versions = []
    for number, time, user, value in _KEY_HISTORY:
        revision = str(48_120_331 - 1000 * (14 - number))
        kv = {
            "key": request["key"],
            "value": encode_base64(value),
            "version": str(number),
            "create_revision": "41000000",
            "mod_revision": revision,
        }
        writer = {"revision": revision, "time": time, "user": user, "address": "10.0.1.20"}
        versions.append({"kv": kv, "value_size": str(len(value)), "writer": writer})
    return {"header": {"revision": CURRENT_REVISION}, "versions": versions}


def _make_permission_row(user: str, reads: str, writes: str, role: str, **extra: Any) -> Json:
    return {"user": user, "reads": reads, "writes": writes, "roles": [role], **extra}


PERMISSIONS_RESPONSE: Json = {
    "rights": [
        _make_permission_row(
            "deploy", "ALL", "ALL", "prod-write", last_seen=make_timestamp("10:52")
        ),
        _make_permission_row("ops", "ALL", "ALL", "root", last_seen=make_timestamp("10:22")),
        _make_permission_row(
            "mara", "ALL", "NOTHING", "prod-read", last_seen=make_timestamp("17:02", 18)
        ),
        _make_permission_row(
            "app",
            "PART",
            "NOTHING",
            "flags-read",
            reads_below=[encode_base64("/prod/flags/")],
            reads_until=[encode_base64("/prod/flags0")],
        ),
    ],
    "users": "9",
}


def _make_lock_waiter(name: str, lease: int, user: str, address: str, time: str, ttl: int) -> Json:
    writer = {
        "user": user,
        "address": address,
        "time": make_timestamp(time),
        "revision": "48120000",
    }
    waiter = {"key": encode_base64(f"{name}/{lease:x}"), "lease": str(lease), "left": str(ttl)}
    return waiter | {"writer": writer}


LOCKS = [
    {
        "name": encode_base64("/locks/deploy"),
        "holder": _make_lock_waiter("/locks/deploy", 1, "deploy", "10.0.1.20", "10:06", 845),
        "waiting": [
            _make_lock_waiter("/locks/deploy", 4, "mara", "10.0.1.21", "10:13", 600),
            _make_lock_waiter("/locks/deploy", 2, "ops", "10.0.1.22", "10:20", 600),
        ],
    },
    {
        "name": encode_base64("/locks/migrate"),
        "holder": _make_lock_waiter("/locks/migrate", 3, "app", "10.0.3.4", "10:21", 40),
        "waiting": [_make_lock_waiter("/locks/migrate", 5, "app", "10.0.3.5", "10:21", 40)],
    },
]


def make_leases_response(request: Json) -> Json:
    if not request.get("ending"):
        return LEASES_RESPONSE | {"locks": LOCKS}
    return {"leases": [lease for lease in LEASES_RESPONSE["leases"] if not lease.get("kept_alive")]}


RESPONSES: Json = {
    "insight/tree": make_tree_response,
    "insight/versions": make_versions_response,
    "insight/rights": PERMISSIONS_RESPONSE,
    "insight/held": make_leases_response,
    "auth/status": {"enabled": True, "authRevision": "12"},
    "kv/range": {"header": {"revision": CURRENT_REVISION}},
}
