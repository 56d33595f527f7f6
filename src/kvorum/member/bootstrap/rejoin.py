"""Joins the cluster again after this member's log was lost or damaged.

The member may have forgotten a vote or an entry that it has acknowledged, and catching up does not
make that good. So the other members replace it: see `kvorum.member.server.cluster.rejoining`.

After `kvorumctl member replace`, the cluster already has a learner with this member's URLs. The
operator then writes the other members' peer URLs to `JOINING_AGAIN`, and starts the member.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory
from kvorum.common.log import get_logger
from kvorum.member.bootstrap.rescue import SET_ASIDE, others_of
from kvorum.member.membership import ClusterMember
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.booted import JOINING_AGAIN
from kvorum.member.server.cluster.members import members_from_json
from kvorum.member.server.cluster.rejoining import PATH, PROMOTE
from kvorum.member.server.cluster.to_leader import TryAgain
from kvorum.member.server.server import Server
from kvorum.member.snap.snapshotter import SnapshotFiles

PATIENCE: Final = 15.0
"""Seconds to wait for another member, which has to change the cluster twice."""
ATTEMPTS: Final = 20
"""How often to ask, with a second in between. The others may have just noticed that this member is
gone, or may be starting, too."""
AGAIN: Final = 1.0

lg = get_logger()


async def rejoin(config: ServerConfig, http: HttpClient) -> ServerConfig | None:
    """Have the other members replace this one, and set its files aside. Return the settings for a
    new start, or None if the others refuse or do not respond."""
    members = await _asked(config, http)
    if members is None:
        return None
    await asyncio.to_thread(_set_aside, config)
    names = [
        f"{member.name or config.name}={url}" for member in members for url in member.peer_urls
    ]
    return replace(config, initial_cluster=",".join(names), initial_cluster_state="existing")


def _set_aside(config: ServerConfig) -> None:
    import shutil  # rarely needed

    mark = Path(config.data_dir) / JOINING_AGAIN
    # An operator's file may belong to another user, so it is replaced instead of emptied.
    empty = mark.with_suffix(".part")
    empty.touch()
    empty.replace(mark)
    for place in filter(None, (config.wal_dir, config.member_dir)):
        directory = Path(place)
        aside = directory.with_name(directory.name + SET_ASIDE)
        shutil.rmtree(aside, ignore_errors=True)
        if directory.exists():
            directory.replace(aside)
            fsync_directory(directory.parent)
            lg.warn("set aside files of the former member", path=str(aside))


async def _asked(config: ServerConfig, http: HttpClient) -> list[ClusterMember] | None:
    urls = sorted(map(str, config.initial_advertise_peer_urls))
    own = json.dumps(urls).encode()
    others = list(others_of(config, SnapshotFiles(Path(config.snap_dir))))
    with suppress(FileNotFoundError):
        others[:0] = (Path(config.data_dir) / JOINING_AGAIN).read_text().split()
    for _ in range(ATTEMPTS if others else 0):
        for url in others:
            with suppress(OSError, ValueError, KeyError, TryAgain):
                found = await http.request("GET", url, "/members", timeout=PATIENCE)
                members = members_from_json(found.body)
                # If the learner exists already, the others have nothing to do, and may run etcd.
                waiting = (one for one in members if one.is_learner and not one.name)
                if any(sorted(one.peer_urls) == urls for one in waiting):
                    return members
                cluster = {CLUSTER_ID: found.headers[CLUSTER_ID.lower()]}
                reply = await http.request(
                    "POST", url, PATH, headers=cluster, body=own, timeout=PATIENCE
                )
                if reply.status == 200:
                    return members_from_json(reply.body)
                lg.warn("cannot join again yet", address=url, error=reply.body.decode()[:200])
        await asyncio.sleep(AGAIN)
    return None


async def become_voter(server: Server, http: HttpClient) -> None:
    """Ask for the promotion of a member that has joined again, until it is a voter."""
    mark = Path(server.config.data_dir) / JOINING_AGAIN
    cluster = server.state.cluster
    body, headers = json.dumps([f"{server.id:x}"]).encode(), {CLUSTER_ID: f"{cluster.id:x}"}
    while mark.exists():
        await asyncio.sleep(AGAIN)
        if server.id in cluster.voters():
            mark.unlink()
        elif server.id in cluster.learners():
            for other in cluster.others():
                for url in other.peer_urls:
                    with suppress(OSError):
                        await http.request(
                            "POST", url, PROMOTE, headers=headers, body=body, timeout=PATIENCE
                        )
