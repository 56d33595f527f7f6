"""Determine from a peer's response whether it has accepted a posted message or snapshot."""

from __future__ import annotations

from kvorum.member.peer.context import Contact, Context
from kvorum.member.peer.handshake import (
    CLUSTER_ID,
    CLUSTER_ID_MISMATCH,
    HISTORY_MISMATCH,
    INCOMPATIBLE_VERSION,
    REMOVED_MEMBER,
)
from kvorum.member.peer.http_client import HttpReply


class PostError(Exception):
    """Raised when the peer has not accepted what was posted."""


def check_posted(ctx: Context, contact: Contact, reply: HttpReply, where: str) -> None:
    """Raise PostError unless the peer has accepted what was posted to the URL ``where``. Notify the
    host if the peer reports that this member was removed from the cluster."""
    if reply.status == 204:
        return
    # Go ends error messages with a line break.
    text = reply.body.decode("utf-8", "replace").rstrip("\n")
    if reply.status == 412:
        _log_incompatible(ctx, contact, reply, text)
        if text in (INCOMPATIBLE_VERSION, CLUSTER_ID_MISMATCH, HISTORY_MISMATCH):
            raise PostError(text)
        raise PostError(f'unhandled error "{text}" when precondition failed')
    # etcd also returns 403 for a message to a different member, which is no reason to stop.
    if reply.status == 403 and REMOVED_MEMBER in text:
        ctx.tell_removed()
        raise PostError("the member has been permanently removed from the cluster")
    raise PostError(f'unexpected http status {reply.status} ({text}) while posting to "{where}"')


def _log_incompatible(ctx: Context, contact: Contact, reply: HttpReply, text: str) -> None:
    if text == INCOMPATIBLE_VERSION:
        ctx.lg.error("request sent was ignored by peer", remote_peer_id=contact.name)
    elif text == CLUSTER_ID_MISMATCH:
        ctx.lg.error(
            "request sent was ignored due to cluster ID mismatch",
            remote_peer_id=contact.name,
            remote_peer_cluster_id=reply.headers.get(CLUSTER_ID.lower(), ""),
            local_member_cluster_id=ctx.us.cluster_text,
        )
