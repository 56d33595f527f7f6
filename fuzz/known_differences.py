"""Intentional differences between the responses of Kvorum and etcd 3.7.

Those that a client could notice are also in docs/reference/differences.md.

Keys-only leases: etcd omits them since 3.7. The differential test checks them against 3.6.

Invalid HTTP: etcd often drops the connection. Kvorum returns 400 or another 4xx status.

Text of 400 responses: each server words its error for invalid HTTP differently.

Bare line feeds: Kvorum only accepts them in health checks, which people write by hand. etcd accepts
them everywhere, which allows request smuggling through some proxies.

Large bodies: Kvorum rejects a body over 8 MB with 413 before reading all of it. etcd has no limit.

Long lines: the fuzzer's client cannot read a header over 64 KB, such as the redirect for a long
path. etcd drops the connection if the request line exceeds 4 KB.

Extra spaces: etcd also drops the connection if the request line has more than two spaces. Kvorum
parses it.

Targets that are not paths: Kvorum is stricter than Go about targets such as ``*`` or ``http:x``.

Redirects: only the location is compared, not the HTML body that Go generates.

Legacy paths: etcd recognizes the prefix ``/v3beta/`` even if part of it is escaped.

Connection close: etcd closes the connection if it responds before reading the whole request. Kvorum
may keep reading.

Hash after compaction at 0: after this no-op compaction, etcd returns the hash of an empty store
for HashKV without a revision. Kvorum returns the current hash.

Hash at a negative revision: etcd returns the hash of an empty store. Kvorum returns the current
hash, as it does for revision 0.

Compaction hashes: a server caches the hash from a compaction only if the previous compaction had
finished, which depends on timing. A server that has not cached the hash computes a new one or
reports that the revision is compacted.

Large auth queries: etcd sends them through the Raft log, so they are subject to the size limit for
log entries. Kvorum serves them locally.

Empty peer URLs: an update that removes all of a member's peer URLs crashes every etcd member.
Kvorum rejects the request before it looks up the member.

Anonymous empty transactions: etcd accepts an unauthenticated transaction that touches no keys.
Kvorum never proposes unauthenticated requests.

Authorization before validation: Kvorum checks that the caller is allowed to use a method before it
parses the message or hashes a password. etcd checks this afterward.

Validation before authorization: Kvorum immediately rejects a Resign request that has no leader key,
whereas etcd first grants a lease, which requires authentication. Kvorum also checks for names that
etcd cannot store, and rejects them before it authenticates the caller.

Long numbers: if a number has thousands of digits, etcd includes all of them in its error message.

Oversized varints: Python's protobuf library accepts varints of ten bytes that exceed 64 bits, but
etcd's does not. Such varints would make two standalone servers diverge, so only the replication
target sends them. It checks that Kvorum never passes one on to etcd.

RangeStream order: results are always sorted by key. If a request has a different sort target but no
sort order, etcd accepts the request and ignores the sort target.

Server-specific values: /metrics and /debug/vars describe the process, and snapshots contain the
member list. Generated lease IDs are arbitrary, and also appear in lock and election keys. The
storage version is set after a delay, and a lease's remaining TTL keeps changing.

Content-Length or chunked: both servers use chunked encoding above 2,048 bytes. Member and cluster
IDs vary in length, so one server's response can exceed that size while the other's does not.

Timeouts: when a stream times out, the error comes from the client, unless the server's reset
arrives first. For some large bodies, the fuzzer times out before etcd responds.

Insight: etcd does not have this service.

Operation limit: Kvorum allows 10,000 operations per transaction, including nested ones. etcd limits
each list separately.

Field limit: Kvorum counts a transaction's fields before it parses them. If there are too many and
one is malformed, it reports their number, whereas etcd reports the parse error.

Malformed messages: parse errors may be worded differently. On a stream, etcd sometimes sends no
error at all.
"""

from __future__ import annotations

import re
from typing import Any, Final

from harness.gateway_requests import (
    MALFORMED,
    NormalizedResponse,
    is_equivalent_response,
    is_malformed,
)
from kvorum._common import errors

Outcome = tuple[str, str, str]

_PARSE_ERRORS: Final = "failed to unmarshal", "error unmarshalling"
_PRE_AUTH_ERRORS: Final = *_PARSE_ERRORS, "bcrypt: password length exceeds"
"""Errors that etcd detects before it authenticates the caller."""
_AUTH_ERRORS: Final = (
    errors.PermissionDenied.message,
    errors.UserEmpty.message,
    errors.InvalidAuthToken.message,
)
_PATH_REQUEST: Final = re.compile(rb"\S+ (/|http://\w+:?/)")
"""Matches the start of a request whose target is a path or an absolute URL."""
_HEALTH_CHECK: Final = re.compile(rb"GET /(health|livez|readyz|metrics)([/?][!-~]*)? HTTP/1.1")
_MAX_REQUEST_LINE_BYTES: Final = 4096
_INSIGHT_PREFIX: Final = b"/v3/insight/"
_COMPACT_REVISION: Final = re.compile(r"compact_revision\W+(\d+)")
_LEASE_WITHOUT_VALUE: Final = re.compile(r"(version\W+\d+)\W+lease\W+\d+")
_TOO_MANY_DIGITS_ERROR: Final = "number has too many digits"
_NO_URLS_ERROR: Final = "given member URLs are invalid"
_SORT_ORDER_ERROR: Final = "RangeStream does not support custom sort orders"
_SERVER_SPECIFIC_PATHS: Final = (
    *(b"/metrics", b"/debug/", b"/lease/leases", b"/lease/grant"),
    *(b"/version", b"/maintenance/status", b"/maintenance/snapshot", b"/lock/lock"),
    *(b"/lease/timetolive", b"/election/campaign", b"/election/leader"),
)
_TOO_MANY_OPS_MIN_BYTES: Final = 5000
"""A request that is shorter than this cannot exceed the limit of 10,000 operations."""
_NEARLY_CHUNKED_BYTES: Final = 1500
"""The responses from etcd and Kvorum can differ slightly in length. Above this size, one server's
response might cross the 2,048-byte threshold for chunked encoding while the other's does not."""


def grpc_outcomes_match(request: bytes, etcd: Outcome, kvorum: Outcome) -> bool:
    """Return whether two gRPC outcomes are equal, apart from known differences."""
    if etcd == kvorum or _NO_URLS_ERROR in kvorum[1] or _SORT_ORDER_ERROR in kvorum[1]:
        return True
    if etcd[1] == "unknown service insightpb.Insight":
        return True
    if etcd[0] == kvorum[0] == "OK" and _only_lacks_keys_only_leases(etcd[2], kvorum[2]):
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
        # A response is "unreadable" if it is nested too deeply to parse.
        touched = etcd[2].replace("response_txn", "").count("response_")
        return not touched or etcd[2] == "unreadable"
    early_errors = errors.EmptyKey.message, errors.RequestTooLarge.message
    if kvorum[1] in early_errors and etcd[1] in _AUTH_ERRORS:
        return True
    if kvorum[1] in _AUTH_ERRORS and any(text in etcd[1] for text in _PRE_AUTH_ERRORS):
        return True
    if any(text in etcd[1] for text in _PARSE_ERRORS):
        if kvorum[1] == errors.TooManyOps.message:
            return len(request) >= _TOO_MANY_OPS_MIN_BYTES
        return etcd[0] == kvorum[0] and any(text in kvorum[1] for text in _PARSE_ERRORS)
    return _is_timeout(etcd) and _is_timeout(kvorum)


def _only_lacks_keys_only_leases(etcd: str, kvorum: str) -> bool:
    return etcd != kvorum and etcd == _LEASE_WITHOUT_VALUE.sub(r"\1", kvorum)


def _is_hash_cached_by_one_server(etcd: str, kvorum: str) -> bool:
    """Return whether only one of the servers has cached the hash that is computed during a
    compaction."""
    both = etcd + kvorum
    if "hash_revision" not in both:
        return False
    return errors.Compacted.message in both or len(set(_COMPACT_REVISION.findall(both))) == 2


def _is_timeout(outcome: Outcome) -> bool:
    """Return whether the call timed out before any response arrived."""
    code, text, _ = outcome
    return code == "DEADLINE_EXCEEDED" or (code == "CANCELLED" and "error code 8" in text)


def http_responses_match(request: bytes, etcd: Any, kvorum: Any) -> bool:
    """Return whether two HTTP/1.1 responses are equal, apart from known differences.

    A failed request is represented by the name of its exception.
    """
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
    if etcd.status == 307 and b"/v3beta%2f" in line.lower():
        return True
    if etcd.status == kvorum.status == 307:
        return bool(etcd.headers["location"] == kvorum.headers["location"])
    if errors.TooManyOps.message in str(kvorum.body) and len(request) >= _TOO_MANY_OPS_MIN_BYTES:
        return True
    if _NO_URLS_ERROR in str(kvorum.body) or (
        etcd.status == 400 and _TOO_MANY_DIGITS_ERROR in str(kvorum.body)
    ):
        return True
    if _only_lacks_keys_only_leases(str(etcd.body), str(kvorum.body)):
        return bool(etcd.status == kvorum.status)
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
    if is_malformed(etcd) and kvorum.body and "code" not in kvorum.body[0]:  # a streamed response
        return bool(kvorum.body[0].get("error", {}).get("code") == 3)
    # etcd's parse error was replaced with a placeholder, so its length is unknown.
    is_long = is_malformed(etcd)
    return bool(
        is_equivalent_response(
            _strip_variable_headers(etcd, is_long), _strip_variable_headers(kvorum, is_long)
        )
    )


def websocket_responses_match(etcd: list[Any], kvorum: list[Any]) -> bool:
    """Return whether two WebSocket responses have the same status and first message.

    The client stops reading as soon as any bytes arrive, so the number of messages varies. If etcd
    is busy, the client might time out before it receives any message.
    """
    if len(etcd) == 1 < len(kvorum):
        return etcd == kvorum[:1]
    if [*etcd[1:2], *kvorum[1:2]].count(MALFORMED) == 1:
        return etcd[1:2] == [MALFORMED] and "'code': 3" in str(kvorum[1:2])
    return etcd[:2] == kvorum[:2]


def _is_text_response(response: Any) -> bool:
    return str(response.headers.get("content-type", "")).startswith("text/plain")


def _strip_variable_headers(response: Any, is_long: bool) -> Any:
    """Return the response without the headers that are allowed to differ."""
    ignored = {"connection"}
    if is_long or len(str(response.body)) > _NEARLY_CHUNKED_BYTES:
        ignored |= {"content-length", "transfer-encoding"}
    headers = {name: value for name, value in response.headers.items() if name not in ignored}
    return NormalizedResponse(response.status, headers, response.body)
