"""A replica of a FastAPI service. Takes a socket to listen on, and a database URL.

It takes orders, relays them, and books the orders of the Django service.
"""

import asyncio
import contextlib
import sys
from typing import Annotated

import sqlalchemy as sa
import uvicorn
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dledger import AsyncPushConsumer, Message, PushConsumerConfig
from dledger.inbox.sqlalchemy import Inbox
from dledger.outbox import AsyncRelay
from dledger.outbox.sqlalchemy import Outbox

socket, url = sys.argv[1:]
own_statements = {"connect_args": {"prepare_threshold": None}}
engine = sa.create_engine(url, **own_statements)
async_engine = create_async_engine(url, **own_statements)
metadata = sa.MetaData()
outbox, inbox = Outbox(metadata, "fastapi_outbox"), Inbox(metadata, "fastapi_inbox")
metadata.create_all(engine)


async def book(message):
    number = int(message.body)
    async with AsyncSession(async_engine) as session, session.begin():
        if await inbox.record_async(session, message):
            await session.execute(sa.select(sa.func.book(number)))
            with contextlib.suppress(sa.exc.DBAPIError):  # a mistake that must lose nothing
                await session.execute(sa.select(sa.func.contend()))


@contextlib.asynccontextmanager
async def lifespan(_):
    store = outbox.store(create_async_engine(url))  # with psycopg's defaults
    reading = {
        "consume_from": "earliest",
        "config": PushConsumerConfig(failed_messages="local", redelivery_min_s=0.1),
    }
    async with (
        asyncio.TaskGroup() as tasks,
        AsyncRelay(store, hold_s=1) as relay,
        AsyncPushConsumer("fastapi", subscriptions={"django": "*"}, **reading) as consumer,
    ):
        tasks.create_task(relay.run())
        tasks.create_task(consumer.run(book, concurrency=3))
        yield


def database():
    with Session(engine) as session:
        yield session


api = FastAPI(lifespan=lifespan)


@api.put("/orders/{number}")
def order(number: int, session: Annotated[Session, Depends(database)], decline: bool = False):
    with session.begin():
        if session.scalar(sa.select(sa.func.place(number))):
            message = Message("fastapi", b"%d" % number)
            session.execute(outbox.insert(message, shard_key=str(number % 10)))
            session.execute(sa.select(sa.func.contend()))
        if decline:
            raise HTTPException(402)


uvicorn.run(api, uds=socket, log_level="error")
