"""Test jobs for dramatiq, which are messages to an actor."""

import dramatiq
import tally
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(url=tally.URL))


@dramatiq.actor(queue_name=tally.QUEUE, min_backoff=1000)
def do(job):
    tally.do(job)


def put(job):
    do.send_with_options(args=(job,), delay=1000 if job == tally.DELAYED else None)


if __name__ == "__main__":
    tally.run(put, ["dramatiq", "dramatiq_jobs"])
