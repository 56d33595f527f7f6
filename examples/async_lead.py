"""Work that is cancelled if the leadership is lost."""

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
                await schedule_forever()  # cancelled if the leadership is lost
        except LeaseLost:
            print("another host leads")


asyncio.run(main())
