"""Shared code of the Python jobs: the settings of a run, the log of finished jobs, and the final count."""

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
PATIENCE = float(os.environ.get("PATIENCE", 100))  # seconds without progress after which the remaining jobs count as lost
if "NOTES" not in os.environ:
    os.environ["NOTES"] = tempfile.mkstemp()[1]
NOTES = os.environ["NOTES"]  # file to which workers append the number of each finished job

DELAYED, RETRIED = 1, 2  # the job that is delayed by a second, and the job that fails once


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
    """Return once all jobs are done, or none has finished for the given number of seconds."""
    size, since = 0, time.monotonic()
    while time.monotonic() - since < patience and not jobs <= done().keys():
        if os.path.getsize(NOTES) > size:
            size, since = os.path.getsize(NOTES), time.monotonic()
        time.sleep(0.2 + JOBS / 50000)  # poll less often in large runs, because counting takes CPU time from the worker


def run(put, worker, check=lambda: None):
    """Enqueue the jobs, run them with the command `worker`, and print the count.

    The first job runs on its own, so that the worker is blocked on an empty queue when the others arrive.
    """
    put(0)
    stored = {0}

    def store(first):
        for job in range(first, JOBS, WORKERS):
            try:
                put(job)
                stored.add(job)
            except Exception as error:  # skip a job that could not be enqueued, as a web server would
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
        time.sleep(2)  # wait for duplicate runs of jobs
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
