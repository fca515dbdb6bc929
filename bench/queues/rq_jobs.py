"""Test jobs for RQ, with its scheduler for the delayed job."""

from datetime import timedelta

import redis
import rq
import tally

queue = rq.Queue(tally.QUEUE, connection=redis.from_url(tally.URL))


def put(job):
    if job == tally.DELAYED:
        queue.enqueue_in(timedelta(seconds=1), tally.do, job)
    else:
        queue.enqueue(tally.do, job, retry=rq.Retry(max=2, interval=1))


if __name__ == "__main__":
    tally.run(put, ["rq", "worker", "--url", tally.URL, "--with-scheduler", tally.QUEUE])
