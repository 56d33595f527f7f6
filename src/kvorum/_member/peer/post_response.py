"""Determine from a peer's response whether it has accepted a posted message or snapshot."""

from __future__ import annotations

from kvorum._member.peer.handshake import (
    CLUSTER_ID_HEADER,
    CLUSTER_ID_MISMATCH,
    HISTORY_MISMATCH,
    INCOMPATIBLE_VERSION,
    REMOVED_MEMBER,
)
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext


class PostRejectedError(Exception):
    """Raised when the peer has not accepted what was posted."""


def check_post_response(
    ctx: TransportContext, peer_state: RemotePeerState, response: HttpClientResponse, url: str
) -> None:
    """Raise PostRejectedError unless the peer has accepted what was posted to the URL ``url``.
    Notify the host if the peer reports that this member was removed from the cluster."""
    if response.status == 204:
        return
    # Go ends error messages with a line break.
    text = response.body.decode("utf-8", "replace").rstrip("\n")
    if response.status == 412:
        _log_incompatible_peer(ctx, peer_state, response, text)
        if text in (INCOMPATIBLE_VERSION, CLUSTER_ID_MISMATCH, HISTORY_MISMATCH):
            raise PostRejectedError(text)
        raise PostRejectedError(f'unhandled error "{text}" when precondition failed')
    # etcd also returns 403 for a message to a different member, which is no reason to stop.
    if response.status == 403 and REMOVED_MEMBER in text:
        ctx.notify_removed()
        raise PostRejectedError("the member has been permanently removed from the cluster")
    raise PostRejectedError(
        f'unexpected http status {response.status} ({text}) while posting to "{url}"'
    )


def _log_incompatible_peer(
    ctx: TransportContext, peer_state: RemotePeerState, response: HttpClientResponse, text: str
) -> None:
    if text == INCOMPATIBLE_VERSION:
        ctx.lg.error("request sent was ignored by peer", remote_peer_id=peer_state.id_hex)
    elif text == CLUSTER_ID_MISMATCH:
        ctx.lg.error(
            "request sent was ignored due to cluster ID mismatch",
            remote_peer_id=peer_state.id_hex,
            remote_peer_cluster_id=response.headers.get(CLUSTER_ID_HEADER.lower(), ""),
            local_member_cluster_id=ctx.identity.cluster_id_hex,
        )
