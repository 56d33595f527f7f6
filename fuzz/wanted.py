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
from tests.integration.member.api.gateway.recorded import MALFORMED, Answer, is_malformed
from tests.integration.member.api.gateway.test_like_etcd import is_same

Outcome = tuple[str, str, str]

_PARSING: Final = "failed to unmarshal", "error unmarshalling"
_BEFORE_WHO: Final = *_PARSING, "bcrypt: password length exceeds"
"""What etcd finds before it asks who calls."""
_WHO: Final = (
    errors.PermissionDenied.message,
    errors.UserEmpty.message,
    errors.InvalidAuthToken.message,
)
_PATH: Final = re.compile(rb"\S+ (/|http://\w+:?/)")
"""How a request begins that asks for a path."""
_CHECK: Final = re.compile(rb"GET /(health|livez|readyz|metrics)([/?][!-~]*)? HTTP/1.1")
_FIRST_LINE: Final = 4096
_OURS: Final = b"/v3/insight/"
_COMPACTED_AT: Final = re.compile(r"compact_revision\W+(\d+)")
_DIGITS: Final = "number has too many digits"
_NO_URLS: Final = "given member URLs are invalid"
_NO_ORDER: Final = "RangeStream does not support custom sort orders"
_OWN_NUMBERS: Final = (
    *(b"/metrics", b"/debug/", b"/lease/leases", b"/lease/grant"),
    *(b"/version", b"/maintenance/status", b"/maintenance/snapshot", b"/lock/lock"),
    *(b"/lease/timetolive", b"/election/campaign", b"/election/leader"),
)
_LONG: Final = 5000
"""More than 10,000 operations are in no shorter request."""
_NEARLY_CHUNKED: Final = 1500
"""From so many bytes on, one of two equal answers may have more than 2,048."""


def grpc_alike(theirs: Outcome, ours: Outcome) -> bool:
    """Whether two outcomes of a call are the same, or may differ so."""
    if theirs == ours or _NO_URLS in ours[1] or _NO_ORDER in ours[1]:
        return True
    if theirs[1] == "unknown service insightpb.Insight":
        return True
    if _remembered_by_one(str(theirs), str(ours)):
        return True
    if "hash_revision: " in ours[2] and (
        "hash_revision: " not in theirs[2] or "hash_revision: -" in theirs[2]
    ):
        return True
    if theirs[1] == errors.RequestTooLarge.message and ours[1] != theirs[1]:
        return True
    if theirs[0] == "OK" and ours[1] == errors.UserEmpty.message:
        # Nested too deeply, an answer cannot be read here.
        touched = theirs[2].replace("response_txn", "").count("response_")
        return not touched or theirs[2] == "unreadable"
    early = errors.EmptyKey.message, errors.RequestTooLarge.message
    if ours[1] in early and theirs[1] in _WHO:
        return True
    if ours[1] in _WHO and any(text in theirs[1] for text in _BEFORE_WHO):
        return True
    if any(text in theirs[1] for text in _PARSING):
        return theirs[0] == ours[0] and any(text in ours[1] for text in _PARSING)
    return _is_over(theirs) and _is_over(ours)


def _remembered_by_one(theirs: str, ours: str) -> bool:
    """Whether only one server remembers the hash of a compaction."""
    both = theirs + ours
    if "hash_revision" not in both:
        return False
    return errors.Compacted.message in both or len(set(_COMPACTED_AT.findall(both))) == 2


def _is_over(outcome: Outcome) -> bool:
    """Whether the client's time was over before anything was said."""
    code, text, _ = outcome
    return code == "DEADLINE_EXCEEDED" or (code == "CANCELLED" and "error code 8" in text)


def http_alike(asked: bytes, theirs: Any, ours: Any) -> bool:
    """Whether two answers of HTTP/1.1 are the same, or may differ so. One that is no answer is the
    name of what happened instead."""
    if "LineTooLong" in (theirs, ours) or not _PATH.match(asked):
        return True
    if isinstance(ours, str):
        return bool(theirs == ours)
    if theirs == TimeoutError.__name__:
        return True
    line, newline, _ = asked[:_FIRST_LINE].partition(b"\n")
    if newline and not line.endswith(b"\r") and not _CHECK.fullmatch(line):
        return bool(ours.status == 400)
    if _OURS in line:
        return True
    if isinstance(theirs, str) and (not newline or line.count(b" ") != 2):
        return True
    if isinstance(theirs, str) or ours.status == 413:
        return 400 <= int(ours.status) < 500
    if theirs.status == 307 and b"/v3beta" in line and b"%" in line:
        return True
    if theirs.status == ours.status == 307:
        return bool(theirs.headers["location"] == ours.headers["location"])
    if errors.TooManyOps.message in str(ours.body) and len(asked) >= _LONG:
        return True
    if _NO_URLS in str(ours.body) or (theirs.status == 400 and _DIGITS in str(ours.body)):
        return True
    if _remembered_by_one(str(theirs.body), str(ours.body)):
        return True
    if "'hash_revision':" in str(ours.body) and (
        "'hash_revision':" not in str(theirs.body) or "'hash_revision': '-" in str(theirs.body)
    ):
        return True
    if theirs.status == ours.status and (
        (theirs.status == 400 and _is_text(theirs)) or any(name in asked for name in _OWN_NUMBERS)
    ):
        return True
    if not theirs.body and ours.status == 400 and ours.body:
        return bool(ours.body[0].get("code") == 3)
    if is_malformed(theirs) and ours.body and "code" not in ours.body[0]:  # an answer of a stream
        return bool(ours.body[0].get("error", {}).get("code") == 3)
    # What etcd said is not known any more, and so not how long it was.
    is_long = is_malformed(theirs)
    return bool(is_same(_compared(theirs, is_long), _compared(ours, is_long)))


def messages_alike(theirs: list[Any], ours: list[Any]) -> bool:
    """Whether two answers of a WebSocket are the same: the status, and the first message if there
    is one. Reading ends with the first bytes that come, so how many there are is chance; and a busy
    etcd may not have answered before it ends."""
    if len(theirs) == 1 < len(ours):
        return theirs == ours[:1]
    if [*theirs[1:2], *ours[1:2]].count(MALFORMED) == 1:
        return theirs[1:2] == [MALFORMED] and "'code': 3" in str(ours[1:2])
    return theirs[:2] == ours[:2]


def _is_text(answer: Any) -> bool:
    return str(answer.headers.get("content-type", "")).startswith("text/plain")


def _compared(answer: Any, is_long: bool) -> Any:
    """The same without what may differ of the headers."""
    ignored = {"connection"}
    if is_long or len(str(answer.body)) > _NEARLY_CHUNKED:
        ignored |= {"content-length", "transfer-encoding"}
    kept = {name: value for name, value in answer.headers.items() if name not in ignored}
    return Answer(answer.status, kept, answer.body)
