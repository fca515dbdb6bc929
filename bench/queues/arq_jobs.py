"""Test jobs for arq, which are coroutines."""

import asyncio

import arq
import tally


async def do(_, job, payload):
    try:
        tally.do(job, payload)
    except tally.FailsOnce as error:
        raise arq.Retry(defer=1) from error


class WorkerSettings:
    functions = [do]
    redis_settings = arq.connections.RedisSettings.from_dsn(tally.URL)
    queue_name = tally.QUEUE


if __name__ == "__main__":
    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(arq.create_pool(WorkerSettings.redis_settings, default_queue_name=tally.QUEUE))

    def put(job, payload, delay):
        loop.run_until_complete(pool.enqueue_job("do", job, payload, _defer_by=delay))

    tally.run(put, ["arq", "arq_jobs.WorkerSettings"])
