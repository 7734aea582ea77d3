"""When work runs on the event loop: turns, time slices, timers and waiting requests."""
