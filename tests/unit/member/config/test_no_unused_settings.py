"""Every setting is either used by the code or listed here with the reason why it is ignored."""

from __future__ import annotations

import re
from pathlib import Path

import kvorum
from kvorum._member.config.server_config import all_settings

INTENTIONALLY_UNUSED = {
    "backend-bbolt-freelist-type": "a detail of bbolt, which is not our storage engine",
    "discovery-max-request-bytes": "discovery requests are tiny",
    "socket-reuse-address": "listeners always set it",
    "v2-deprecation": "etcd overrides it too",
}


def read_sources() -> str:
    """Return all source code, except for the modules that only parse settings."""
    root = Path(kvorum.__file__).parent
    files = [path for path in root.rglob("*.py") if "config" not in path.relative_to(root).parts]
    files += [
        root / "_member" / "config" / name
        for name in ("tls_policies.py", "logging_setup.py", "validation.py")
    ]
    derived = (
        (root / "_member" / "config" / "server_config.py").read_text().split("def tick_seconds")[1]
    )
    return "\n".join(path.read_text() for path in files) + derived


def test_every_setting_is_used_or_exempt() -> None:
    text = read_sources()
    unread = {s.name for s in all_settings() if not re.search(rf"\.{s.attribute}\b", text)}
    assert unread == INTENTIONALLY_UNUSED.keys()
