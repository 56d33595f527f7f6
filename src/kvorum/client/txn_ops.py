"""The operations and conditions of a transaction, for `Client.commit`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Generic, NoReturn, Self, TypeAlias, TypeVar, overload

from kvorum.client.namespace import MISSING, OmittedArgumentType, key_to_bytes, key_to_str
from kvorum.client.results import StrOrBytes, V_co
from kvorum.client.validation import INT64_MIN, check_int

if TYPE_CHECKING:
    from kvorum.client.lease import Lease

T = TypeVar("T")

# The numbers of Compare.CompareResult in etcd's API.
EQUAL: Final = 0
GREATER: Final = 1
LESS: Final = 2
NOT_EQUAL: Final = 3


class Condition:
    """A condition of a transaction, which the server checks. You get one by comparing a field of a
    `Key`.

    Only the server knows whether it is true, so ``if condition:`` raises TypeError.
    """

    __slots__ = ("field", "key", "operator", "value")

    def __init__(self, key: str, field: str, operator: int, value: StrOrBytes | int) -> None:
        self.key = key
        self.field = field
        self.operator = operator
        self.value = value

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "only the server knows whether this is true: pass it to commit(..., when=...)"
        )

    def __repr__(self) -> str:
        symbol = ("==", ">", "<", "!=")[self.operator]
        return f"Key({self.key!r}).{self.field} {symbol} {self.value!r}"


class RangeCondition(Condition):
    """For the toolkit: a condition for every key from ``start`` up to ``end``."""

    __slots__ = ("end",)

    def __init__(self, start: str, end: str, field: str, operator: int, value: int) -> None:
        super().__init__(start, field, operator, value)
        self.end = end


class IsEmpty(RangeCondition):
    """For the recipes: there is no key from ``start`` up to ``end``."""

    __slots__ = ()

    def __init__(self, start: str, end: str) -> None:
        super().__init__(start, end, "create_revision", EQUAL, 0)


class KeyField(Generic[T]):
    """A property of a key that the server knows. Compare it with ``==``, ``!=``, ``<`` or ``>`` to
    get a `Condition`.

    If the key does not exist, its version, revisions and lease are 0, and every comparison of its
    value is false, even ``!=``.
    """

    __slots__ = ("_key", "_name")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: str, name: str) -> None:
        self._key = key
        self._name = name

    def _make_condition(self, operator: int, other: T) -> Condition:
        expected_type = (str, bytes) if self._name == "value" else int
        if not isinstance(other, expected_type) or isinstance(other, bool):
            raise TypeError(f"a key's {self._name} cannot be compared with {other!r}")
        if isinstance(other, int):
            check_int(self._name, other, INT64_MIN)
        return Condition(self._key, self._name, operator, other)

    def __eq__(self, other: T) -> Condition:  # type: ignore[override]
        return self._make_condition(EQUAL, other)

    def __ne__(self, other: T) -> Condition:  # type: ignore[override]
        return self._make_condition(NOT_EQUAL, other)

    def __lt__(self, other: T) -> Condition:
        return self._make_condition(LESS, other)

    def __gt__(self, other: T) -> Condition:
        return self._make_condition(GREATER, other)


class Key(str):
    """A key with fields that you can compare to get conditions. It is a subclass of ``str``, so you
    can use it wherever a key is expected."""

    __slots__ = ()

    def __new__(cls, key: StrOrBytes) -> Self:
        return super().__new__(cls, key_to_str(key_to_bytes(key)))

    @property
    def missing(self) -> Condition:
        """The key does not exist."""
        return Condition(self, "create_revision", EQUAL, 0)

    @property
    def exists(self) -> Condition:
        """The key exists."""
        return Condition(self, "create_revision", GREATER, 0)

    @property
    def value(self) -> KeyField[StrOrBytes]:
        """The value, to be compared with text or bytes."""
        return KeyField(self, "value")

    @property
    def version(self) -> KeyField[int]:
        """How many times the key has been written since it was created."""
        return KeyField(self, "version")

    @property
    def create_revision(self) -> KeyField[int]:
        """The revision at which the key was created."""
        return KeyField(self, "create_revision")

    @property
    def mod_revision(self) -> KeyField[int]:
        """The revision of the last write."""
        return KeyField(self, "mod_revision")

    @property
    def lease(self) -> KeyField[int]:
        """The ID of the lease that the key is attached to, or 0."""
        return KeyField(self, "lease")


class Put(Generic[V_co]):
    """Write a key. With `ttl`, it is deleted after this many seconds, or slightly later. With
    `lease`, it is deleted when the lease or lock ends."""

    __slots__ = ("key", "lease", "ttl", "value")

    def __init__(
        self,
        key: StrOrBytes,
        value: V_co | str,
        *,
        ttl: int | None = None,
        lease: Lease | int | None = None,
    ) -> None:
        self.key = key
        self.value = value
        self.ttl = None if ttl is None else check_int("ttl", ttl, 1)
        self.lease = lease


class _RangeOp:
    __slots__ = ("end", "key", "prefix", "start")

    @overload
    def __init__(self, key: StrOrBytes) -> None: ...
    @overload
    def __init__(self, *, prefix: StrOrBytes) -> None: ...
    @overload
    def __init__(self, *, start: StrOrBytes, end: StrOrBytes | None) -> None: ...
    def __init__(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> None:
        self.key = key
        self.prefix = prefix
        self.start = start
        self.end = end


class Get(_RangeOp):
    """Read a key, all keys with a `prefix`, or the keys from `start` up to `end`."""

    __slots__ = ()


class Delete(_RangeOp):
    """Delete a key, all keys with a `prefix`, or the keys from `start` up to `end`."""

    __slots__ = ()


class Scan(Get):
    """For the recipes: read the keys of a range without their values, and count them all. Keys are
    sorted by name, or ``by_creation``. With ``created_by``, newer ones are left out. Only
    ``with_values``, the keys are sure to have their leases."""

    __slots__ = ("by_creation", "created_by", "limit", "reverse", "with_values")

    def __init__(
        self,
        prefix: str,
        limit: int = 0,
        *,
        start: str = "",
        end: str = "",
        reverse: bool = False,
        by_creation: bool = False,
        created_by: int = 0,
        with_values: bool = False,
    ) -> None:
        """``prefix`` ends with a slash. ``start`` and ``end`` narrow the range down."""
        super().__init__(start=start or prefix, end=end or prefix.removesuffix("/") + "0")
        self.limit = limit
        self.reverse = reverse
        self.by_creation = by_creation
        self.created_by = created_by
        self.with_values = with_values


class Touch(Put[bytes]):
    """For the recipes: give a key a new version, and keep its value."""

    __slots__ = ()

    def __init__(self, key: str, *, ttl: int | None = None) -> None:
        super().__init__(key, b"", ttl=ttl)


TxnOp: TypeAlias = Put[V_co] | Get | Delete
"""One operation of a transaction."""
