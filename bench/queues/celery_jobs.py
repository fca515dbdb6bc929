"""Test jobs for Celery: tasks with results, and a chord."""

import os

import celery
import tally

app = celery.Celery("celery_jobs", broker=tally.URL, backend=tally.URL)
app.conf.task_default_queue = tally.QUEUE
app.conf.task_acks_late = "ACKS_LATE" in os.environ
if "VISIBILITY_TIMEOUT" in os.environ:
    app.conf.broker_transport_options = {"visibility_timeout": int(os.environ["VISIBILITY_TIMEOUT"])}


# Large runs ignore results, as Celery's manual advises, because the client subscribes to each result.
@app.task(autoretry_for=(tally.FailsOnce,), default_retry_delay=1, ignore_result=tally.JOBS > 1000)
def do(job, payload):
    tally.do(job, payload)


@app.task
def add(x, y):
    return x + y


@app.task
def tsum(numbers):
    return sum(numbers)


def put(job, payload, delay):
    do.apply_async([job, payload], countdown=delay)


def chord():
    total = celery.chord(add.s(i, i) for i in range(10))(tsum.s()).get(timeout=15)
    if total != 90:
        raise SystemExit(f"error: the chord made {total} of 90")


if __name__ == "__main__":
    tally.run(put, ["celery", "-A", "celery_jobs", "worker", "-l", "warning"], chord)
