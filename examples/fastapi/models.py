"""The shop's messages, and stand-ins for its bank and its mail server."""

from dataclasses import dataclass

from pydantic import BaseModel, PositiveInt


class Order(BaseModel):
    """An order from a customer."""

    id: int
    card: str
    cents: PositiveInt


@dataclass
class Charge:
    """The job of charging an order. `reminder` is the handle that cancels its reminder."""

    order: Order
    reminder: str


blocked_cards = {"blocked"}
paid: set[int] = set()  # the order id is the idempotency key, since a job can run twice
reminded: set[int] = set()


async def pay(order: Order) -> None:
    if order.card in blocked_cards:
        raise PermissionError("the bank has declined the card")
    paid.add(order.id)


async def send_reminder(order: Order) -> None:
    reminded.add(order.id)
