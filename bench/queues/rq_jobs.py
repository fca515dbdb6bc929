"""Test jobs for RQ, with its scheduler for the delayed jobs."""

from datetime import timedelta

import redis
import rq
import tally

queue = rq.Queue(tally.QUEUE, connection=redis.from_url(tally.URL))


def put(job, payload, delay):
    retry = rq.Retry(max=2, interval=1)
    if delay:
        queue.enqueue_in(timedelta(seconds=delay), tally.do, job, payload, retry=retry)
    else:
        queue.enqueue(tally.do, job, payload, retry=retry)


if __name__ == "__main__":
    tally.run(put, ["rq", "worker", "--url", tally.URL, "--with-scheduler", tally.QUEUE])
