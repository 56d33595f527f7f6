"""Run a task as the leader, and cancel it if leadership is lost."""

import asyncio

from kvorum import AsyncClient, LeaseLost


async def schedule_forever() -> None:
    while True:
        print("scheduling")
        await asyncio.sleep(1)


async def main() -> None:
    async with AsyncClient() as db:
        try:
            async with db.lead("scheduler", value="host-7"):
                await schedule_forever()  # canceled if leadership is lost
        except LeaseLost:
            print("another host leads")


asyncio.run(main())
