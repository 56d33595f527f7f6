"""What a member does with the last words of another one, and how a failed leader hands over."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from kvorum.common.net.urls import strings
from kvorum.member.ipc.lastwords import MAX_WORDS, PATH, LastWords, decode_words
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from tests.harness.embedded import story
from tests.harness.trio import trio


@pytest.mark.slow
@story
async def test_a_failed_leader_is_replaced_in_the_next_term_without_a_timeout(
    tmp_path: Path,
) -> None:
    async with trio(tmp_path, election_timeout=2500) as three:
        await three.clients["a"].put(b"k")
        await three.agree()
        leader = three.members[three.leader()]
        others = [one.server.consensus.raft for one in three.members.values() if one is not leader]
        leader.server.reactions.failed(OSError(errno.ENOSPC, "No space left on device"))
        await leader.abdicate()
        while not any(raft.is_leader for raft in others):  # noqa: ASYNC110 - Raft has no event
            await asyncio.sleep(0.01)
        assert any(raft.is_leader and raft.was_asked_to_lead for raft in others)


@story
async def test_last_words_are_checked_and_last_until_the_member_is_back(tmp_path: Path) -> None:
    async with trio(tmp_path) as three:
        server, gone = three.members["a"].server, three.members["b"].server.id
        (url,) = strings(server.config.listen_peer_urls)
        http, words = HttpClient(), LastWords(gone, 1000, "DISK_FULL", "no space")

        async def post(body: bytes, cluster: int = server.state.cluster.id) -> int:
            headers = {CLUSTER_ID: f"{cluster:x}"}
            reply = await http.request("POST", url, PATH, headers=headers, body=body, timeout=10)
            return reply.status

        def kept() -> list[LastWords]:
            return [decode_words(one) for one in server.peers.departures.encoded()]

        await three.stop("b")
        assert await post(words.encode(), cluster=1) == 412
        wrong = (words._replace(member=7), words._replace(time=-1), words._replace(error="\ud800"))
        for body in (b"[]", words.encode() + b" " * MAX_WORDS, *(one.encode() for one in wrong)):
            assert await post(body) == 400
        assert kept() == []
        assert await post(words.encode()) == 204
        assert kept() == [words]
        await three.start("b")
        await three.agree()
        while not kept()[0].withdrawn:  # noqa: ASYNC110 - connections have no event
            await asyncio.sleep(0.01)
        await http.close()
