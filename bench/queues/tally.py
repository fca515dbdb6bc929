"""The Python examples share this: the settings of a run, the notes of jobs done, and their count."""

import collections
import concurrent.futures
import os
import subprocess
import sys
import tempfile
import time

if len(sys.argv) == 2 and "://" in sys.argv[1]:
    os.environ["REDIS_URL"] = sys.argv[1]
URL = os.environ.get("REDIS_URL") or sys.exit("say where Redis is: redis://HOST:PORT")
JOBS = int(os.environ.get("JOBS", 10))
WORKERS = int(os.environ.get("WORKERS", 1))
QUEUE = os.environ.get("QUEUE", "first")
PATIENCE = float(os.environ.get("PATIENCE", 100))  # seconds without a job done after which the rest is lost
if "NOTES" not in os.environ:
    os.environ["NOTES"] = tempfile.mkstemp()[1]
NOTES = os.environ["NOTES"]  # workers append the number of each job they do

DELAYED, RETRIED = 1, 2  # a job to be done a second later, and one that fails at first


class FailsOnce(Exception):
    """A worker raises this in its first attempt at job RETRIED."""


def do(job):
    if job == RETRIED and not os.path.exists(NOTES + ".failed"):
        open(NOTES + ".failed", "w").close()
        raise FailsOnce(job)
    with open(NOTES, "a") as notes:
        notes.write(f"{job}\n")


def done():
    with open(NOTES) as notes:
        return collections.Counter(int(line) for line in notes)


def wait(jobs, patience=PATIENCE):
    """Return once all jobs are done, or nothing has been for so many seconds."""
    size, since = 0, time.monotonic()
    while time.monotonic() - since < patience and not jobs <= done().keys():
        if os.path.getsize(NOTES) > size:
            size, since = os.path.getsize(NOTES), time.monotonic()
        time.sleep(0.2 + JOBS / 50000)  # counting many jobs takes the processor from the worker


def run(put, worker, check=lambda: None):
    """Put the jobs in, have the command `worker` do them, and print the count.

    The first job goes ahead, so that the worker waits at an empty queue when the others come.
    """
    put(0)
    stored = {0}

    def store(first):
        for job in range(first, JOBS, WORKERS):
            try:
                put(job)
                stored.add(job)
            except Exception as error:  # a queue that was refused this job goes on with the next, as a web server would
                print(f"job {job} was refused: {error!r}", file=sys.stderr)

    processes = [subprocess.Popen([os.path.join(os.path.dirname(sys.executable), worker[0]), *worker[1:]]) for _ in range(WORKERS)]
    try:
        wait({0}, min(PATIENCE, 30))
        if not done():
            sys.exit("error: the worker has not done the first job")
        with concurrent.futures.ThreadPoolExecutor(WORKERS) as others:
            others.map(store, range(2, WORKERS + 1))
            store(1)
        wait(stored)
        time.sleep(2)  # for those that are done twice
        times = done()
        once = sum(n == 1 for n in times.values())
        lost = len(stored - times.keys())
        print(f"{len(stored | times.keys())} jobs: {once} once, {len(times) - once} more than once, {lost} never", flush=True)
        check()
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
