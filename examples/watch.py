"""Print changes as they happen, until Ctrl-C."""

import asyncio

from kvorum import AsyncClient


async def main() -> None:
    async with AsyncClient() as db, db.watch(prefix="config/") as changes:
        async for change in changes:  # includes every change since the watch was created
            print(change.key, change.entry.text if change.entry else "was deleted")
            # To continue after a restart, save changes.revision and pass it to
            # watch(prefix="config/", after=saved).


asyncio.run(main())
