"""Static type checks for `kvorum.embed`, run by `make check`.

Each deliberate mistake below has a ``type: ignore`` comment. If the type checker misses a mistake,
it reports that comment as unused, and the check fails.
"""

from __future__ import annotations

from pathlib import Path

from kvorum import embed


def check_valid_settings(directory: Path) -> list[embed.ServerConfig]:
    return [
        embed.config(),
        embed.config(data_dir=directory, listen_client_urls="http://127.0.0.1:0", log_level="warn"),
        embed.config(listen_client_urls=["http://127.0.0.1:0", "http://[::1]:0"], cors=["*"]),
        embed.config(quota_backend_bytes=1 << 30, watch_progress_notify_interval=60),
    ]


def check_invalid_settings() -> None:
    embed.config(data_dri="data")  # type: ignore[call-arg]
    embed.config(quota_backend_bytes="two")  # type: ignore[arg-type]
    with embed.run(heartbeat_intervall=10):  # type: ignore[call-arg]
        pass
