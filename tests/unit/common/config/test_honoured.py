"""No setting is taken and then forgotten: the program reads it, or it is on this list with its
reason."""

from __future__ import annotations

import re
from pathlib import Path

import kvorum
from kvorum.common.config.server import all_settings

INTENTIONALLY_UNUSED = {
    "backend-bbolt-freelist-type": "a detail of bbolt, which is not our storage engine",
    "discovery-max-request-bytes": "what we send to a discovery service is tiny",
    "socket-reuse-address": "listeners always set it",
    "v2-deprecation": "etcd overrides it too",
}


def read_sources() -> str:
    """All sources but those that only parse settings."""
    root = Path(kvorum.__file__).parent
    files = [path for path in root.rglob("*.py") if "config" not in path.relative_to(root).parts]
    files += [root / "common" / "config" / name for name in ("tls.py", "logs.py", "check.py")]
    derived = (root / "common" / "config" / "server.py").read_text().split("def tick")[1]
    return "\n".join(path.read_text() for path in files) + derived


def test_every_setting_is_used_or_exempt() -> None:
    text = read_sources()
    unread = {s.name for s in all_settings() if not re.search(rf"\.{s.attribute}\b", text)}
    assert unread == INTENTIONALLY_UNUSED.keys()
