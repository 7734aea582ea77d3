"""One request to equivalent servers in turn, in which a silent one delays the next only briefly.

The servers of a lost site do not refuse connections. Their timeouts would add up to more than that
of the operation that needs the response. A nameserver that has just started, or whose site is being
added, responds at once but knows no topic.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Final

from dledger.codes import EXT_NO_BROKERS
from dledger.errors import DLedgerError
from dledger.remoting.commands import Command
from dledger.runtime.lifecycle import start_task

# Enough to connect and log in at a distant site. Brokers use less: their connections stay open.
CLIENT_SILENCE_S: Final = 0.5

Outcome = tuple[str, Command | DLedgerError]  # an address, and its response or failure


def ask_in_turn(
    addresses: Iterable[str], request: Callable[[str], Awaitable[Command]], silence_s: float = 0.2
) -> aclosing[AsyncGenerator[Outcome]]:
    """Return a context with the outcomes as they arrive. Leaving it cancels the open requests.

    The next address is asked when the caller wants another outcome, or after `silence_s`. The
    responses of nameservers without registered brokers come after all other outcomes.
    """
    return aclosing(_outcomes(deque(addresses), request, silence_s))


async def _outcomes(
    waiting: deque[str], request: Callable[[str], Awaitable[Command]], silence_s: float
) -> AsyncGenerator[Outcome]:
    async def ask(address: str) -> Outcome:
        try:
            return address, await request(address)
        except DLedgerError as error:
            return address, error

    tasks: list[asyncio.Task[Outcome]] = []
    deferred: list[Outcome] = []
    try:
        while waiting or tasks:
            if waiting:
                tasks.append(start_task(ask(waiting.popleft())))
            timeout_s = silence_s if waiting else None
            await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [each for each in tasks if each.done()]:
                tasks.remove(task)
                _, response = outcome = task.result()
                if isinstance(response, Command) and EXT_NO_BROKERS in response.ext:
                    deferred.append(outcome)
                else:
                    yield outcome
        for outcome in deferred:
            yield outcome
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
