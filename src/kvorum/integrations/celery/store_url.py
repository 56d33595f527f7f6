"""A URL that can stand for a client, or for a URL with a password."""

from __future__ import annotations

from typing import Any, Self

from kvorum.integrations.stores import ResolvedStore, describe_store, get_directory_url


class StoreUrl(str):
    """Text that is safe to show, with the store that it describes.

    Celery and kombu need text, which they print and send as JSON. They pass this object on
    unchanged, so it also brings a client to the transport and the backend.
    """

    store: ResolvedStore | None
    """None in a spawned process, if the store is a client that cannot be sent there."""

    def __new__(cls, text: str, store: ResolvedStore | None) -> Self:
        url = super().__new__(cls, text)
        url.store = store
        return url

    @classmethod
    def describe(cls, store: ResolvedStore) -> Self:
        return cls(describe_store(store), store)

    def __reduce__(self) -> tuple[Any, ...]:
        store = self.store
        if store is not None and not isinstance(store, str):
            store = get_directory_url(store)
        return type(self), (str(self), store)

    def __deepcopy__(self, memo: object) -> Self:
        return self

    # kombu has one pool of connections for each URL. Equal texts can hide different logins.

    def __eq__(self, other: object) -> bool:
        if isinstance(other, StoreUrl):
            return (str(self), self.store) == (str(other), other.store)
        return other in (str(self), self.store)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__
