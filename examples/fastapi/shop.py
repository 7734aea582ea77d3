"""A shop that charges orders in the background, and sends a reminder if that has not worked."""

from contextlib import suppress

from fastapi import FastAPI
from models import Charge, Order, pay, send_reminder

from dledger import AsyncApplication, Message
from dledger.errors import TooLateToRecallError

app = AsyncApplication()
api = FastAPI(lifespan=app.lifespan)


@api.post("/orders", status_code=202)
async def place(order: Order) -> None:
    reminder = await app.producer.send(Message("reminders", order), delay=3600)
    await app.producer.send(Message("charges", Charge(order, reminder.recall_handle)))


@app.handler("charges", group="billing", retry_max=1)
async def bill(charge: Charge) -> None:
    await pay(charge.order)
    with suppress(TooLateToRecallError):
        await app.producer.recall(charge.reminder)


@app.handler("reminders", group="mailer")
async def remind(order: Order) -> None:
    await send_reminder(order)


@api.post("/replay")
async def replay() -> int:
    return await app.admin.dead_letters().replay_all("billing")
