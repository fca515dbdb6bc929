"""Test jobs for huey, which enqueues a function when it is called."""

import huey as library
import tally

huey = library.RedisHuey(tally.QUEUE, url=tally.URL)


@huey.task(retries=1, retry_delay=1)
def do(job, payload):
    tally.do(job, payload)


def put(job, payload, delay):
    if delay:
        do.schedule((job, payload), delay=delay)
    else:
        do(job, payload)


if __name__ == "__main__":
    from huey_jobs import put  # the consumer identifies tasks by module name, and this module is running as __main__

    tally.run(put, ["huey_consumer", "huey_jobs.huey"])
