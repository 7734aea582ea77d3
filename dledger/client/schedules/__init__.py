"""Recurring schedules that any number of processes can run at once.

Every scheduler computes the same due times (`timetables`), and sends each run with the same
deduplication id (`runs`). The broker stores one copy, so schedulers need no lock and no state.
`scheduler` is the asyncio loop that applications and Taskiq use; Celery beat has its own.
"""
