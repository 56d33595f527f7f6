from __future__ import annotations

from kvorum._cli.ctl.endpoint_commands import _format_status_fields
from kvorum._wire.pb import etcdserverpb as pb


def test_raft_term_is_printed_once() -> None:
    status = pb.StatusResponse(header=pb.ResponseHeader(raft_term=7), raftTerm=7)
    assert _format_status_fields("host:2379", status, is_hex=False).count('"RaftTerm" : 7') == 1
