"""Work that takes time on the virtual clock, which otherwise stands still while code runs."""

import asyncio


def take_time(seconds):
    """Move the clock without letting the event loop run."""
    asyncio.get_running_loop()._now += seconds


def make_slow(monkeypatch, owner, name, seconds):
    """Let each call of a function take time."""

    def slow(*arguments, **options):
        take_time(seconds)
        return function(*arguments, **options)

    function = getattr(owner, name)
    monkeypatch.setattr(owner, name, slow)
