"""Test jobs for dramatiq, which are messages to an actor."""

import dramatiq
import tally
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(url=tally.URL))


@dramatiq.actor(queue_name=tally.QUEUE, min_backoff=1000)
def do(job, payload):
    tally.do(job, payload)


def put(job, payload, delay):
    do.send_with_options(args=(job, payload), delay=round(delay * 1000) if delay else None)


if __name__ == "__main__":
    tally.run(put, ["dramatiq", "dramatiq_jobs"])
