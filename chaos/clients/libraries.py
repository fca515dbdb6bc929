"""Runs rounds of work with one library: python libraries.py NAME standalone ADDRESS. See script.runRound for the protocol."""

# The libraries are installed only when the test runs.
# mypy: disable-error-code="import-not-found"

import asyncio
import atexit
import collections
import concurrent.futures
import logging
import multiprocessing
import operator
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any

import redis

NAME, URL = sys.argv[1], "redis://" + sys.argv[3]
PATIENCE = 20  # seconds that an attempt waits for a result
REPLIES, sys.stdout = sys.stdout, sys.stderr  # workers print their logs

Workload = Callable[[int], None]


def supervise(work: Callable[[], object]) -> None:
    """Run a worker in a child process, and restart it whenever it exits."""
    os.setpgid(0, 0)
    atexit.register(os.killpg, 0, signal.SIGKILL)  # ends the children
    if os.fork() == 0:  # the supervisor has a process of its own, so that no worker inherits the producer's connections
        while True:
            worker = multiprocessing.get_context("fork").Process(target=work)
            worker.start()
            worker.join()
            time.sleep(1)


def start_celery() -> Workload:
    """A task returns its result. Celery can lose a task when a connection breaks, so each attempt sends a new one."""
    import celery

    app = celery.Celery(broker=URL, backend=URL)

    def square(n: int) -> int:
        return n * n

    task = app.task(square, name="square")
    supervise(lambda: app.worker_main(["--quiet", "worker", "--pool=solo", "--loglevel=error", "--without-mingle", "--without-gossip"]))

    def run_round(n: int) -> None:
        assert task.delay(n).get(timeout=PATIENCE) == n * n

    return run_round


def start_rq() -> Workload:
    """A job returns its result. RQ does not run a job again whose worker has lost its connection, so each attempt sends a new one."""
    import rq

    queue = rq.Queue(connection=redis.from_url(URL, socket_timeout=2 * PATIENCE))
    supervise(lambda: rq.SimpleWorker([queue.name], connection=redis.from_url(URL)).work(logging_level="ERROR"))

    def run_round(n: int) -> None:
        result = queue.enqueue(operator.mul, n, n).latest_result(timeout=PATIENCE)
        if result is None or result.type != result.Type.SUCCESSFUL:
            raise RuntimeError(f"the job has not succeeded: {result}")
        assert result.return_value == n * n, result.return_value

    return run_round


def start_saq() -> Workload:
    """Four jobs return their results. One is delayed, and one fails once."""
    import saq

    attempts: collections.Counter[int] = collections.Counter()

    async def square(_: Any, *, n: int) -> int:
        attempts[n] += 1
        if n % 4 == 2 and attempts[n] == 1:
            raise ValueError(f"job {n} fails once")
        return n * n

    async def work() -> None:
        functions: list[Any] = [("square", square)]
        worker = saq.Worker(saq.Queue.from_url(URL), functions, concurrency=2)
        worker.SIGNALS = []  # only the main thread can handle signals
        await worker.start()

    async def run_round(number: int) -> None:
        jobs, due = range(4 * number, 4 * number + 4), int(time.time()) + 1
        results = (queue.apply("square", n=n, retries=2, scheduled=due if n % 4 == 1 else 0) for n in jobs)
        assert await asyncio.wait_for(asyncio.gather(*results), PATIENCE) == [n * n for n in jobs]
        assert number > 0 or attempts == collections.Counter([*jobs, 2]), attempts

    logging.getLogger("saq").setLevel(logging.CRITICAL)
    threading.Thread(target=asyncio.run, args=[work()], daemon=True).start()
    queue, runner = saq.Queue.from_url(URL), asyncio.Runner()
    return lambda number: runner.run(run_round(number))


def start_channels() -> Workload:
    """A group's members in several processes receive its messages in order."""
    from channels_redis.core import RedisChannelLayer

    sender, *layers = [RedisChannelLayer(hosts=[URL]) for _ in range(3)]

    async def run_round(number: int) -> None:
        room = uuid.uuid4().hex
        members = [(layer, await layer.new_channel()) for layer in layers]
        for layer, channel in members:
            await layer.group_add(room, channel)
        for n in range(3):
            await sender.group_send(room, {"type": "chat", "n": n})
        for layer, channel in members:
            received: list[int] = []
            while 2 not in received:
                received.append((await layer.receive(channel))["n"])
            assert received == sorted(received) and set(received) == {0, 1, 2}, received
            # The library delivers a message again if a connection breaks before it has removed its backup copy.
            if len(received) > 3:
                raise RuntimeError(f"a message has arrived twice: {received}")
        if number == 0:
            await sender.flush()
            assert redis.from_url(URL).keys("asgi*") == []

    runner = asyncio.Runner()
    return lambda number: runner.run(asyncio.wait_for(run_round(number), PATIENCE))


def start_lock() -> Workload:
    """Threads lose no update of a counter that only the lock protects."""
    import redis_lock

    client = redis.from_url(URL)

    def run_round(number: int) -> None:
        count = 0

        def increment(_: int) -> None:
            nonlocal count
            with redis_lock.Lock(client, "counter", expire=4):  # raises an error if the lock has expired
                before = count
                time.sleep(0.05)
                count = before + 1

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            list(pool.map(increment, range(4)))
        assert count == 4, count
        if number == 0:
            assert redis_lock.Lock(client, "abandoned").acquire()
            assert not redis_lock.Lock(client, "abandoned").acquire(blocking=False)
            redis_lock.reset_all(client)
            assert redis_lock.Lock(client, "abandoned").acquire(blocking=False)

    return run_round


def start_cacheops() -> Workload:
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

    def run_round(number: int) -> None:
        for name in f"before {number}", f"after {number}":
            group.name = name
            group.save()
            reset_queries()
            names = [Group.objects.get(pk=group.pk).name for _ in range(3)]
            assert names == [name] * 3, names
            assert len(connection.queries) == 1, connection.queries

    return run_round


workload = {
    "celery": start_celery,
    "rq": start_rq,
    "saq": start_saq,
    "channels_redis": start_channels,
    "python-redis-lock": start_lock,
    "django-cacheops": start_cacheops,
}[NAME]()
for line in sys.stdin:
    try:
        workload(int(line))
        reply = line.strip()
    except AssertionError as error:
        reply = f"wrong: {error!r}"
    except Exception as error:  # noqa: BLE001 - each library has its own errors
        reply = repr(error)
    print(reply.replace("\n", " "), file=REPLIES, flush=True)
