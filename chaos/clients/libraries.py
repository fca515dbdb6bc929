"""Checks one library against a Redis URL: python libraries.py NAME URL."""

# The libraries are installed only when the test runs.
# mypy: disable-error-code="import-not-found"

import asyncio
import collections
import concurrent.futures
import signal
import sys
import time
from typing import Any

import redis

NAME, URL = sys.argv[1:]


async def check_saq() -> None:
    """Ten jobs return their results. One is delayed, and one fails once."""
    import saq

    attempts: collections.Counter[int] = collections.Counter()

    async def square(_: Any, *, n: int) -> int:
        attempts[n] += 1
        if n == 2 and attempts[n] == 1:
            raise ValueError("job 2 fails once")
        return n * n

    queue = saq.Queue.from_url(URL)
    functions: list[Any] = [("square", square)]
    worker = saq.Worker(queue, functions)
    working = asyncio.create_task(worker.start())
    due = int(time.time()) + 2
    jobs = [queue.apply("square", n=n, retries=2, scheduled=due if n == 1 else 0) for n in range(10)]
    assert await asyncio.gather(*jobs) == [n * n for n in range(10)]
    assert attempts == collections.Counter([*range(10), 2]), attempts
    await worker.stop()
    await working


async def check_channels() -> None:
    """A group's members in several processes receive its messages in order."""
    from channels_redis.core import RedisChannelLayer

    sender, *layers = [RedisChannelLayer(hosts=[URL]) for _ in range(4)]
    members = [(layer, await layer.new_channel()) for layer in layers]
    for layer, channel in members:
        await layer.group_add("room", channel)
    for n in range(5):
        await sender.group_send("room", {"type": "chat", "n": n})
    for layer, channel in members:
        assert [(await layer.receive(channel))["n"] for _ in range(5)] == list(range(5))
    await sender.flush()
    assert redis.from_url(URL).keys("asgi*") == []


def check_lock() -> None:
    """Threads lose no update of a counter that only the lock protects."""
    import redis_lock

    client, count = redis.from_url(URL), 0

    def increment(_: int) -> None:
        nonlocal count
        with redis_lock.Lock(client, "counter", expire=30):
            before = count
            time.sleep(0.02)
            count = before + 1

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(20)))
    assert count == 20, count
    assert redis_lock.Lock(client, "abandoned").acquire()
    assert not redis_lock.Lock(client, "abandoned").acquire(blocking=False)
    redis_lock.reset_all(client)
    assert redis_lock.Lock(client, "abandoned").acquire(blocking=False)


def check_cacheops() -> None:
    """A repeated query comes from the cache, until its row changes."""
    import django
    from django.conf import settings
    from django.core.management import call_command

    settings.configure(
        DEBUG=True,
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "cacheops"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        CACHEOPS_REDIS=URL,
        CACHEOPS={"auth.group": {"ops": "all", "timeout": 600}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    from django.contrib.auth.models import Group
    from django.db import connection, reset_queries

    group = Group()
    for name in "before", "after":
        group.name = name
        group.save()
        reset_queries()
        assert [Group.objects.get(pk=group.pk).name for _ in range(3)] == [name] * 3
        assert len(connection.queries) == 1, connection.queries


signal.alarm(180)
{
    "saq": lambda: asyncio.run(check_saq()),
    "channels_redis": lambda: asyncio.run(check_channels()),
    "python-redis-lock": check_lock,
    "django-cacheops": check_cacheops,
}[NAME]()
