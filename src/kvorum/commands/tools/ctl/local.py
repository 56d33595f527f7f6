"""Adds what the files of a member on this machine say to a diagnosis: how each member was started,
whether it runs, and its last words. The other members may not know these, or may all be down."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvorum.commands.up.home import Home, home_here, read
from kvorum.commands.up.moving import follows_route, has_lost
from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.lastwords import Speaker, has_run_since, is_unused, read_file
from kvorum.sidecar.insight.lastwords import as_message
from kvorum.sidecar.insight.launches import read_launches
from kvorum.sidecar.insight.rules.stopped import explain, not_running

OF_ETCD: Final = "/var/lib/etcd"
"""The usual data directory of a member that was migrated from etcd."""
_THIS_MACHINE: Final = ("localhost", "127.0.0.1", "[::1]", "0.0.0.0", "[::]")


def _data_dirs(environ: Mapping[str, str]) -> list[str]:
    """Return where a member's data may be on this machine. The most specific place comes last."""
    home = home_here(environ)
    return list(filter(None, (OF_ETCD, home.folder, home.data, environ.get("ETCD_DATA_DIR"))))


def add_launches(members: Iterable[pb.MemberReport], environ: Mapping[str, str]) -> None:
    """Complete the members' launches. Only a member's own file has the command that starts it. And
    without a majority, members cannot verify that a user is root, so they hide other parts, too."""
    stored = {
        one.id: one.launch
        for data_dir in _data_dirs(environ)
        for one in read_launches(os.path.join(data_dir, "member"))
    }
    for member in members:
        if member.silence and not member.launch.data_dir and member.id in stored:
            member.launch.CopyFrom(stored[member.id])
        if member.launch.data_dir and not member.launch.command:
            for own in read_launches(os.path.join(member.launch.data_dir, "member"))[-1:]:
                # A member that joins again keeps its URLs, but gets a new ID.
                if own.id == member.id or not {*own.peer_urls}.isdisjoint(member.peer_urls):
                    member.launch.CopyFrom(own.launch)


def recognize(members: Sequence[pb.MemberReport], environ: Mapping[str, str]) -> None:
    """Give their IDs, names and launches to members that are only known by an endpoint."""
    for data_dir in _data_dirs(environ):
        speaker, _ = read_file(data_dir)
        stored = read_launches(os.path.join(data_dir, "member"))
        if speaker is None or not stored:
            continue
        # Another cluster may use other ports on the same hosts, unless this member is asked, too.
        if not any(_is_speaker(member, speaker) for member in members):
            continue
        for member in members:
            host = _address(member.name)[0]
            there = [one for one in stored if host in (_address(url)[0] for url in one.peer_urls)]
            # Members on one host cannot be told apart, because only their peer URLs are stored.
            found = stored[-1:] if _is_speaker(member, speaker) else there
            if len(found) == 1 and found[0].launch.member:
                member.id, member.name = found[0].id, found[0].launch.member
                member.launch.CopyFrom(found[0].launch)


def add_local_words(found: pb.DiagnoseResponse, environ: Mapping[str, str]) -> None:
    """Explain why a member is not responding, if its data directory is on this machine."""
    for data_dir in _data_dirs(environ):
        speaker, words = read_file(data_dir)
        if speaker is None:
            continue
        for member in found.members:
            if not member.silence or not _is_speaker(member, speaker):
                continue
            if words is not None and not has_run_since(speaker, words):
                member.last_words.CopyFrom(as_message(words))
                explain(found.findings, found.members)
            elif not member.HasField("last_words") and is_unused(data_dir, speaker):
                home = home_here(environ)
                not_running(found.findings, member, _move(home) if data_dir == home.data else "")


def _move(home: Home) -> str:
    """Say that the machine has lost its member's address, if it has. The text is empty or starts
    with a space."""
    host = read(home.address).partition("\n")[0].partition(" ")[0]
    if not has_lost(home, host):
        return ""
    lost = f" This machine no longer has the address {host}."
    if follows_route(home):
        return f"{lost} `kvorum up` moves the member to the new one."
    return f"{lost} If it has a new one, start the member with `kvorum up --advertise NEW_ADDRESS`."


def _is_speaker(member: pb.MemberReport, speaker: Speaker) -> bool:
    # If no member responds, the diagnosis has no IDs, and uses the endpoints as names.
    return member.id == speaker.member or _address(member.name) in map(
        _address, speaker.client_urls
    )


def _address(url: str) -> tuple[str, str]:
    host, _, port = url.rpartition("://")[2].rpartition(":")
    return "localhost" if host in _THIS_MACHINE else host, port
