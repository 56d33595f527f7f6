"""JSON web tokens: signed strings that contain the user and the expiry time.

Members do not have to store them, and they cannot be revoked before they expire. A token contains
the auth revision at which it was created. After any change of users or roles, requests with that
token fail with `errors.AuthOldRevision`, and the client must log in again.

Only PyJWT's algorithms are used. Its ``encode`` and ``decode`` refuse or warn about shared secrets
that etcd accepts, such as short ones and PEM files.
"""

from __future__ import annotations

import json
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kvorum._common.errors import Code, EtcdError
from kvorum._common.gocompat import durations
from kvorum._common.types import Index, Principal

_HASH_BITS: Final = (256, 384, 512)
SIGN_METHODS: Final = {"EdDSA"}.union(
    f"{kind}{size}" for kind in ("RS", "PS", "ES", "HS") for size in _HASH_BITS
)
"""The supported values of ``sign-method``."""
DEFAULT_TTL_SECONDS: Final = 300.0
MAX_CACHED_TOKENS: Final = 10_000
"""How many tokens with a valid signature are cached, to avoid verifying them again."""

_NO_EXPIRY: Final = float("inf")


class VerifyOnlyKeyError(
    EtcdError,
    code=Code.UNKNOWN,
    message="auth: token signing attempted with verify-only key",
):
    """Raised when there is only a public key, so this member can verify tokens but not create
    them."""


class JwtOptionsError(ValueError):
    """Raised when the options of ``--auth-token=jwt`` are invalid.

    The message contains the reason.
    """


@dataclass(frozen=True, slots=True)
class JwtOptions:
    """The options that follow ``jwt`` in ``--auth-token``. ``ttl`` is in seconds."""

    method: str
    public_key: str
    private_key: str
    ttl: float

    @classmethod
    def parse(cls, text: str) -> JwtOptions:
        """Parse text such as ``jwt,sign-method=RS256,priv-key=FILE``. Raises JwtOptionsError.

        As in etcd, unknown options are ignored.
        """
        options: dict[str, str] = {}
        for option in text.split(",")[1:]:
            name, equals, value = option.partition("=")
            # As in etcd, a value cannot contain another "=".
            if not equals or "=" in value:
                raise JwtOptionsError(f'"{option}": expected name=value')
            if name in options:
                raise JwtOptionsError(f"{name} is specified twice")
            options[name] = value
        method = options.get("sign-method", "")
        if method not in SIGN_METHODS:
            raise JwtOptionsError(
                f'unknown sign-method "{method}": use one of {", ".join(sorted(SIGN_METHODS))}'
            )
        ttl = options.get("ttl")
        try:
            seconds = durations.parse_duration(ttl) / 1e9 if ttl else DEFAULT_TTL_SECONDS
        except ValueError as error:
            raise JwtOptionsError(f"ttl: {error}") from error
        return cls(method, options.get("pub-key", ""), options.get("priv-key", ""), seconds)


@dataclass(frozen=True, slots=True)
class JwtKeys:
    """The signing method for tokens, and its keys.

    ``signing_key`` is None if there is only a public key. ``algorithm`` is PyJWT's object for the
    method.
    """

    method: str
    algorithm: Any
    signing_key: Any
    verifying_key: Any

    @classmethod
    def load(cls, method: str, *, public: bytes, private: bytes) -> JwtKeys:
        """Create the keys from the content of key files. Raises JwtOptionsError.

        Either file can be empty if the method allows it.
        """
        # Import this here, because few members use JSON web tokens, and all must start quickly.
        from jwt.algorithms import get_default_algorithms
        from jwt.exceptions import InvalidKeyError

        algorithm = get_default_algorithms()[method]
        if method.startswith("HS"):
            if not private:
                raise JwtOptionsError(f"{method} requires priv-key, the file with the secret")
            return cls(method, algorithm, private, private)
        # The other methods use a key pair, in which the private key contains the public one.
        signing_key = _parse_key(private, _parse_private_key, "priv-key")
        verifying_key = _parse_key(public, _parse_public_key, "pub-key")
        if signing_key is None and verifying_key is None:
            raise JwtOptionsError(f"{method} requires priv-key, or pub-key to only verify tokens")
        if signing_key is not None:
            derived_public = signing_key.public_key()
            if verifying_key is not None and verifying_key != derived_public:
                raise JwtOptionsError("pub-key does not match priv-key")
            verifying_key = derived_public
        # PyJWT checks whether the key is of the right kind for the method.
        try:
            algorithm.prepare_key(verifying_key)
        except (InvalidKeyError, TypeError) as error:
            raise JwtOptionsError(f"the key cannot be used with {method}: {error}") from error
        return cls(method, algorithm, signing_key, verifying_key)


def _parse_key(content: bytes, parse: Callable[[bytes], Any], option: str) -> Any:
    """Parse a key from the content of a file. Return None if the file is empty.

    ``option`` is the name to mention in an error.
    """
    try:
        return parse(content) if content else None
    except ValueError as error:
        raise JwtOptionsError(f"{option}: {error}") from error


def _parse_private_key(content: bytes) -> Any:
    """Parse the private key in a PEM file. Raises ValueError."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        return load_pem_private_key(content, password=None)
    except TypeError as error:  # the key is encrypted
        raise ValueError(str(error)) from error


def _parse_public_key(content: bytes) -> Any:
    """Parse the public key in a PEM file, which can be a certificate. Raises ValueError."""
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
    from cryptography.x509 import load_pem_x509_certificate

    if b"-----BEGIN CERTIFICATE" in content:
        return load_pem_x509_certificate(content).public_key()
    return load_pem_public_key(content)


class _VerifiedClaims(NamedTuple):
    """The user of a token, and the start and end of its validity, in seconds since 1970."""

    principal: Principal
    not_before: float
    expires_at: float


class JwtTokenProvider:
    """Creates and verifies tokens that are valid for ``ttl`` seconds.

    Times are in seconds since 1970.
    """

    def __init__(self, keys: JwtKeys, ttl: float) -> None:
        self._keys = keys
        self._ttl = ttl
        self._claims_cache: dict[str, _VerifiedClaims] = {}

    def set_keys(self, keys: JwtKeys) -> None:
        """Use other keys from now on."""
        self._keys = keys
        self._claims_cache.clear()

    def required_index(self, token: str) -> Index:
        # The key is sufficient to verify a token, however many log entries this member has applied.
        return Index(0)

    def find_principal(self, token: str, revision: int, now: float) -> Principal | None:
        claims = self._claims_cache.get(token)
        if claims is None:
            claims = self._verify(token)
            if claims is None:
                return None
            # Verifying a signature again is slow, but clients that send many tokens must not fill
            # up the memory.
            if len(self._claims_cache) >= MAX_CACHED_TOKENS:
                self._claims_cache.clear()
            self._claims_cache[token] = claims
        return claims.principal if claims.not_before <= now < claims.expires_at else None

    def _verify(self, token: str) -> _VerifiedClaims | None:
        """Return the claims of a token, or None if it was not signed with this method and key."""
        keys = self._keys
        try:
            header, claims, signature = token.encode("ascii").split(b".")
            method = _decode_json_segment(header).get("alg")
            # A token must not choose how it is verified. With "none", or if the public key were
            # used as the secret of an HMAC, anybody could sign tokens.
            if method != keys.method or not keys.algorithm.verify(
                b"%b.%b" % (header, claims), keys.verifying_key, _decode_base64url(signature)
            ):
                return None
            return _parse_claims(_decode_json_segment(claims))
        except (ValueError, RecursionError):
            return None

    def assign(self, user: str, prefix: str, index: Index, now: float) -> str:
        return ""

    def sign(self, user: str, revision: int, now: float) -> str:
        keys = self._keys
        if keys.signing_key is None:
            raise VerifyOnlyKeyError
        header = {"alg": keys.method, "typ": "JWT"}
        claims = {"exp": int(now + self._ttl), "revision": revision, "username": user}
        payload = b"%b.%b" % (
            _encode_base64url(_encode_json(header)),
            _encode_base64url(_encode_json(claims)),
        )
        signature: bytes = keys.algorithm.sign(payload, keys.signing_key)
        return (b"%b.%b" % (payload, _encode_base64url(signature))).decode("ascii")

    def remove_expired(self, now: float) -> None:
        self._claims_cache = {t: v for t, v in self._claims_cache.items() if now < v.expires_at}

    def invalidate(self, user: str | None = None) -> None:
        """Do nothing, because these tokens cannot be revoked.

        Any change to a user also changes the auth revision, which invalidates the tokens.
        """


def _parse_claims(claims: Mapping[str, Any]) -> _VerifiedClaims | None:
    """Return the relevant claims, or None if one of them has the wrong type."""
    user, revision = claims.get("username"), claims.get("revision", -1)
    if not isinstance(user, str) or not _is_number(revision) or revision < 0:
        return None
    # Without "exp", a token never expires, as in etcd.
    not_before, expires_at = claims.get("nbf", 0), claims.get("exp", 0)
    if not (_is_number(not_before) and _is_number(expires_at)):
        return None
    return _VerifiedClaims(Principal(user, int(revision)), not_before, expires_at or _NO_EXPIRY)


def _is_number(value: Any) -> bool:
    """Whether a claim is a number of a reasonable size.

    Booleans are numbers in Python, but not in JSON.
    """
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1 << 64


def _decode_json_segment(segment: bytes) -> dict[str, Any]:
    """Parse the JSON object in a segment of a token. Raises ValueError."""
    parsed = json.loads(_decode_base64url(segment))
    if not isinstance(parsed, dict):
        raise ValueError("not an object")
    return parsed


def _decode_base64url(segment: bytes) -> bytes:
    """Decode a segment, which is in URL-safe base64 without padding."""
    if b"=" in segment:
        raise ValueError("padded")
    return b64decode(segment + b"=" * (-len(segment) % 4), b"-_", validate=True)


def _encode_base64url(data: bytes) -> bytes:
    return urlsafe_b64encode(data).rstrip(b"=")


def _encode_json(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
