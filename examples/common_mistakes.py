"""Common mistakes and the errors they raise. A type checker catches most of them."""

from collections.abc import Callable

from kvorum import Client, Error, Key


def use_condition_as_bool(db: Client) -> None:
    if Key("door").missing:  # pyright: ignore[reportGeneralTypeIssues]
        pass


mistakes: list[Callable[[Client], object]] = [
    lambda db: db.put("age", 36),  # type: ignore[arg-type]
    lambda db: db.get(36),  # type: ignore[call-overload]
    lambda db: db.delete(prefix=""),
    lambda db: Client("localhost:http"),
    lambda db: Client("localhost", cacert="missing.pem"),
    use_condition_as_bool,
]
with Client() as db:
    for mistake in mistakes:
        try:
            mistake(db)
        except (TypeError, ValueError, Error) as error:
            print(f"{type(error).__name__}: {error}")
