"""Where Kvorum answers another way than etcd 3.7 on purpose, and why.

no http
    etcd drops the connection for much that is no HTTP/1.1; ours says 400, or another 4xx.
one 400
    What is said about a request that is no HTTP is each server's own.
bare line feeds
    Only health checks may have them here, because people write these by hand. etcd takes them
    everywhere, which lets requests be smuggled past some proxies.
too large
    A body of more than 8 MB is refused with 413 before it is read whole. etcd reads any.
long lines
    The client here reads no header of more than 64 KB, such as where a long path redirects to.
    etcd drops a connection whose first line has more than 4 KB.
spaces
    Or more than two of them. The parser here makes something of it.
no paths
    Where a request asks for ``*`` or ``http:x``, which is neither a path nor the URL of one, the
    parser of HTTP here refuses more, and Go's makes something of it.
redirects
    Only where they lead is compared. What a person could read there is Go's HTML.
old paths
    Below ``/v3beta/`` etcd reads percent signs before it looks whether a path is tidy, and
    elsewhere after that.
close
    etcd closes a connection when it has answered before it read all. Ours may read on.
a hash at 0
    After a compaction at revision 0, which does nothing, etcd answers HashKV without a revision
    with the hash of nothing, for good. Ours is that of now.
a hash before the beginning
    HashKV at a revision below 0 is the hash of nothing in etcd. Ours is that of now, as at 0.
the hash of a compaction
    It is remembered if the compaction before had finished, which takes each server its own time.
    Who does not remember it makes one of now, or says that the revision is compacted.
questions that are too large
    Questions about users go through etcd's log, and have to fit into it. Ours are read here.
no URLs
    A member that is updated to have no peer URLs ends all etcd members. Ours says that there have
    to be some, before it looks for the member.
nobody's nothing
    Who is not known gets nothing into the log. etcd lets in a transaction that touches no key.
who before what
    Who may not call a method at all is told so before the message is read, or a password hashed.
    etcd does both first.
what before who
    Resign without the leader's key says so at once. etcd grants a lease first, and so asks who
    calls. A name that etcd cannot store is refused before it is asked who gives it.
many digits
    Of a number with thousands of digits etcd repeats all of them.
long numbers
    Protobuf here reads numbers of more than 64 bits, and etcd's does not. That changes what two
    servers hold; so only `log` has them, where no etcd may ever see one.
stream order
    RangeStream gives pairs by their keys. etcd also takes a request that names something else to
    sort by, but no order, and then does not sort.
own numbers
    /metrics and /debug/vars tell of the process, and a snapshot has the members; a lease that asks
    for no number gets any, and so does the key of a lock or an election without a lease; the
    storage's version takes a while. The time that a lease has left goes on.
length or chunks
    Both give the length of an answer of up to 2,048 bytes, and send a longer one in chunks. The
    numbers of members and clusters make the same answer longer on one of them.
silence
    Where a stream says nothing until the client's time is over, the client words it, unless the
    server's reset of the stream is there first. For some large bodies etcd takes longer than the
    client here waits.
questions of ours
    Etcd has no service Insight.
many operations
    One transaction may have 10,000 operations here, those of nested ones included. etcd limits each
    list by itself.
malformed
    What is wrong with bytes that are no message may be said in other words. Where a stream was
    expected, etcd sometimes says nothing at all.
"""

from __future__ import annotations

import re
from typing import Any, Final

from kvorum.common import errors
from tests.integration.member.api.gateway.recorded import (
    MALFORMED,
    NormalizedResponse,
    is_malformed,
)
from tests.integration.member.api.gateway.test_like_etcd import is_equivalent_response

Outcome = tuple[str, str, str]

_PARSE_ERRORS: Final = "failed to unmarshal", "error unmarshalling"
_PRE_AUTH_ERRORS: Final = *_PARSE_ERRORS, "bcrypt: password length exceeds"
"""What etcd finds before it asks who calls."""
_AUTH_ERRORS: Final = (
    errors.PermissionDenied.message,
    errors.UserEmpty.message,
    errors.InvalidAuthToken.message,
)
_PATH_REQUEST: Final = re.compile(rb"\S+ (/|http://\w+:?/)")
"""How a request begins that asks for a path."""
_HEALTH_CHECK: Final = re.compile(rb"GET /(health|livez|readyz|metrics)([/?][!-~]*)? HTTP/1.1")
_MAX_REQUEST_LINE_BYTES: Final = 4096
_INSIGHT_PREFIX: Final = b"/v3/insight/"
_COMPACT_REVISION: Final = re.compile(r"compact_revision\W+(\d+)")
_TOO_MANY_DIGITS_ERROR: Final = "number has too many digits"
_NO_URLS_ERROR: Final = "given member URLs are invalid"
_SORT_ORDER_ERROR: Final = "RangeStream does not support custom sort orders"
_SERVER_SPECIFIC_PATHS: Final = (
    *(b"/metrics", b"/debug/", b"/lease/leases", b"/lease/grant"),
    *(b"/version", b"/maintenance/status", b"/maintenance/snapshot", b"/lock/lock"),
    *(b"/lease/timetolive", b"/election/campaign", b"/election/leader"),
)
_TOO_MANY_OPS_MIN_BYTES: Final = 5000
"""More than 10,000 operations are in no shorter request."""
_NEARLY_CHUNKED_BYTES: Final = 1500
"""From so many bytes on, one of two equal answers may have more than 2,048."""


def grpc_outcomes_match(etcd: Outcome, kvorum: Outcome) -> bool:
    """Whether two outcomes of a call are the same, or may differ so."""
    if etcd == kvorum or _NO_URLS_ERROR in kvorum[1] or _SORT_ORDER_ERROR in kvorum[1]:
        return True
    if etcd[1] == "unknown service insightpb.Insight":
        return True
    if _is_hash_cached_by_one_server(str(etcd), str(kvorum)):
        return True
    if "hash_revision: " in kvorum[2] and (
        "hash_revision: " not in etcd[2] or "hash_revision: -" in etcd[2]
    ):
        return True
    if etcd[1] == errors.RequestTooLarge.message and kvorum[1] != etcd[1]:
        return True
    if etcd[0] == "OK" and kvorum[1] == errors.UserEmpty.message:
        # Nested too deeply, an answer cannot be read here.
        touched = etcd[2].replace("response_txn", "").count("response_")
        return not touched or etcd[2] == "unreadable"
    early_errors = errors.EmptyKey.message, errors.RequestTooLarge.message
    if kvorum[1] in early_errors and etcd[1] in _AUTH_ERRORS:
        return True
    if kvorum[1] in _AUTH_ERRORS and any(text in etcd[1] for text in _PRE_AUTH_ERRORS):
        return True
    if any(text in etcd[1] for text in _PARSE_ERRORS):
        return etcd[0] == kvorum[0] and any(text in kvorum[1] for text in _PARSE_ERRORS)
    return _is_timeout(etcd) and _is_timeout(kvorum)


def _is_hash_cached_by_one_server(etcd: str, kvorum: str) -> bool:
    """Whether only one server remembers the hash of a compaction."""
    both = etcd + kvorum
    if "hash_revision" not in both:
        return False
    return errors.Compacted.message in both or len(set(_COMPACT_REVISION.findall(both))) == 2


def _is_timeout(outcome: Outcome) -> bool:
    """Whether the client's time was over before anything was said."""
    code, text, _ = outcome
    return code == "DEADLINE_EXCEEDED" or (code == "CANCELLED" and "error code 8" in text)


def http_responses_match(request: bytes, etcd: Any, kvorum: Any) -> bool:
    """Whether two answers of HTTP/1.1 are the same, or may differ so. One that is no answer is the
    name of what happened instead."""
    if "LineTooLong" in (etcd, kvorum) or not _PATH_REQUEST.match(request):
        return True
    if isinstance(kvorum, str):
        return bool(etcd == kvorum)
    if etcd == TimeoutError.__name__:
        return True
    line, newline, _ = request[:_MAX_REQUEST_LINE_BYTES].partition(b"\n")
    if newline and not line.endswith(b"\r") and not _HEALTH_CHECK.fullmatch(line):
        return bool(kvorum.status == 400)
    if _INSIGHT_PREFIX in line:
        return True
    if isinstance(etcd, str) and (not newline or line.count(b" ") != 2):
        return True
    if isinstance(etcd, str) or kvorum.status == 413:
        return 400 <= int(kvorum.status) < 500
    if etcd.status == 307 and b"/v3beta" in line and b"%" in line:
        return True
    if etcd.status == kvorum.status == 307:
        return bool(etcd.headers["location"] == kvorum.headers["location"])
    if errors.TooManyOps.message in str(kvorum.body) and len(request) >= _TOO_MANY_OPS_MIN_BYTES:
        return True
    if _NO_URLS_ERROR in str(kvorum.body) or (
        etcd.status == 400 and _TOO_MANY_DIGITS_ERROR in str(kvorum.body)
    ):
        return True
    if _is_hash_cached_by_one_server(str(etcd.body), str(kvorum.body)):
        return True
    if "'hash_revision':" in str(kvorum.body) and (
        "'hash_revision':" not in str(etcd.body) or "'hash_revision': '-" in str(etcd.body)
    ):
        return True
    if etcd.status == kvorum.status and (
        (etcd.status == 400 and _is_text_response(etcd))
        or any(name in request for name in _SERVER_SPECIFIC_PATHS)
    ):
        return True
    if not etcd.body and kvorum.status == 400 and kvorum.body:
        return bool(kvorum.body[0].get("code") == 3)
    if is_malformed(etcd) and kvorum.body and "code" not in kvorum.body[0]:  # an answer of a stream
        return bool(kvorum.body[0].get("error", {}).get("code") == 3)
    # What etcd said is not known any more, and so not how long it was.
    is_long = is_malformed(etcd)
    return bool(
        is_equivalent_response(
            _strip_variable_headers(etcd, is_long), _strip_variable_headers(kvorum, is_long)
        )
    )


def websocket_responses_match(etcd: list[Any], kvorum: list[Any]) -> bool:
    """Whether two answers of a WebSocket are the same: the status, and the first message if there
    is one. Reading ends with the first bytes that come, so how many there are is chance; and a busy
    etcd may not have answered before it ends."""
    if len(etcd) == 1 < len(kvorum):
        return etcd == kvorum[:1]
    if [*etcd[1:2], *kvorum[1:2]].count(MALFORMED) == 1:
        return etcd[1:2] == [MALFORMED] and "'code': 3" in str(kvorum[1:2])
    return etcd[:2] == kvorum[:2]


def _is_text_response(response: Any) -> bool:
    return str(response.headers.get("content-type", "")).startswith("text/plain")


def _strip_variable_headers(response: Any, is_long: bool) -> Any:
    """The same without what may differ of the headers."""
    ignored = {"connection"}
    if is_long or len(str(response.body)) > _NEARLY_CHUNKED_BYTES:
        ignored |= {"content-length", "transfer-encoding"}
    headers = {name: value for name, value in response.headers.items() if name not in ignored}
    return NormalizedResponse(response.status, headers, response.body)
