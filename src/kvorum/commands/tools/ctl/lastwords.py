"""Adds the last words of a member on this machine to a diagnosis. The other members may not have
received them, or there may be no others."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from kvorum.commands.up.home import home_here
from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.lastwords import Speaker, has_run_since, read_file
from kvorum.sidecar.insight.lastwords import as_message
from kvorum.sidecar.insight.launches import read_launches
from kvorum.sidecar.insight.rules.stopped import explain

OF_ETCD: Final = "/var/lib/etcd"
"""The usual data directory of a member that was migrated from etcd."""
_THIS_MACHINE: Final = ("localhost", "127.0.0.1", "[::1]", "0.0.0.0", "[::]")


def add_local_words(found: pb.DiagnoseResponse, environ: Mapping[str, str]) -> None:
    """Explain why a member is not responding, if its data directory is on this machine."""
    # The most specific directory comes last, so that its words count.
    for data_dir in filter(None, (OF_ETCD, home_here(environ).data, environ.get("ETCD_DATA_DIR"))):
        speaker, words = read_file(data_dir)
        if speaker is None or words is None or has_run_since(speaker, words):
            continue
        for member in found.members:
            if member.silence and _is_speaker(member, speaker):
                member.last_words.CopyFrom(as_message(words))
                own = read_launches(os.path.join(data_dir, "member"))[-1:]
                if own and not member.HasField("launch"):
                    member.launch.CopyFrom(own[0].launch)
                explain(found.findings, found.members)


def _is_speaker(member: pb.MemberReport, speaker: Speaker) -> bool:
    # If no member responds, the diagnosis has no IDs, and uses the endpoints as names.
    return member.id == speaker.member or _address(member.name) in map(
        _address, speaker.client_urls
    )


def _address(url: str) -> tuple[str, str]:
    host, _, port = url.rpartition("://")[2].rpartition(":")
    return "localhost" if host in _THIS_MACHINE else host, port
