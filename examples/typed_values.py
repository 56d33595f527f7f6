"""Read and write typed objects, which are stored as JSON."""

from dataclasses import dataclass, replace

from kvorum import Client, InvalidValue, Put


@dataclass(frozen=True)
class User:
    name: str
    age: int = 0


with Client() as db:
    users = db.namespace("user/").typed(User)  # or a pydantic or msgspec model
    users.put("ada", User("Ada", 36))

    ada = users.get("ada", default=User("nobody"))
    users.commit(Put("ada", replace(ada.value, age=37)), when=ada)  # if nobody has changed it

    with users.mirror() as mirror:
        print(mirror["ada"].value)

    db.put("user/bob", "not JSON")
    for entry in users.range():
        try:
            print(entry.value.name)
        except InvalidValue as error:
            print(error)
