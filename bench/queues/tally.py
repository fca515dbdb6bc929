"""Shared code of the Python jobs: the settings of a run, the log of finished jobs, and the final count."""

import base64
import collections
import concurrent.futures
import hashlib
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
PAYLOAD = int(os.environ.get("PAYLOAD", 0))  # bytes of text in each job
DELAYED_JOBS = int(os.environ.get("DELAYED_JOBS", 1))  # the jobs from 1 to this number are delayed
DELAY = int(os.environ.get("DELAY", 1))  # seconds from the start of enqueuing until the first delayed job is due
SPREAD = int(os.environ.get("SPREAD", 0))  # seconds over which the delayed jobs become due
if "NOTES" not in os.environ:
    os.environ["NOTES"] = tempfile.mkstemp()[1]
NOTES = os.environ["NOTES"]  # file to which workers append the number of each finished job

RETRIED = 2  # the job that fails once


class FailsOnce(Exception):
    """A worker raises this in its first attempt at job RETRIED."""


def make_payload(job):
    """Return random text that depends only on the job's number, so that the worker can verify it."""
    return base64.b64encode(hashlib.shake_128(str(job).encode()).digest(PAYLOAD * 3 // 4 + 1)).decode()[:PAYLOAD]


def do(job, payload):
    if payload != make_payload(job):  # do not raise an error, because a successful retry would hide the damage
        print(f"error: the payload of job {job} is damaged", file=sys.stderr)
        return
    if job == RETRIED and not os.path.exists(NOTES + ".failed"):
        open(NOTES + ".failed", "w").close()
        raise FailsOnce(job)
    with open(NOTES, "a") as notes:
        notes.write(f"{job}\n")


def done():
    with open(NOTES) as notes:
        return collections.Counter(int(line) for line in notes)


def wait(jobs, patience=PATIENCE, supervise=lambda: None):
    """Return once all jobs are done, or none has finished for the given number of seconds. Call supervise regularly until then."""
    size, since = 0, time.monotonic()
    while time.monotonic() - since < patience and not jobs <= done().keys():
        if os.path.getsize(NOTES) > size:
            size, since = os.path.getsize(NOTES), time.monotonic()
        supervise()
        time.sleep(0.2 + JOBS / 50000)  # poll less often in large runs, because counting takes CPU time from the worker


def run(put, worker, check=lambda: None):
    """Enqueue the jobs, run them with the command `worker`, and print the count.

    put(job, payload, delay) enqueues one job. The delay is in seconds, or None for a job that is not delayed.
    The first job runs on its own, so that the worker is blocked on an empty queue when the others arrive.
    """
    put(0, make_payload(0), None)
    stored = {0}
    late = set()  # delayed jobs that were enqueued after they were due

    def store(first):
        for job in range(first, JOBS, WORKERS):
            try:
                delay = max(due + SPREAD * (job - 1) / DELAYED_JOBS - time.monotonic(), 0.001) if job <= DELAYED_JOBS else None
                put(job, make_payload(job), delay)
                stored.add(job)
                if job <= DELAYED_JOBS and time.monotonic() > due:
                    late.add(job)
            except Exception as error:  # skip a job that could not be enqueued, as a web server would
                print(f"job {job} was refused: {error!r}", file=sys.stderr)

    def restart_workers():
        """Restart the workers that have exited, as a process supervisor would. Celery's worker exits after any error reply."""
        for i, process in enumerate(processes):
            if process.poll() is not None:
                print(f"restarting a worker that exited with status {process.returncode}", file=sys.stderr)
                processes[i] = subprocess.Popen(process.args)

    processes = [subprocess.Popen([os.path.join(os.path.dirname(sys.executable), worker[0]), *worker[1:]]) for _ in range(WORKERS)]
    try:
        wait({0})
        if not done():
            sys.exit("error: the worker has not done the first job")
        due = time.monotonic() + DELAY
        with concurrent.futures.ThreadPoolExecutor(WORKERS) as others:
            others.map(store, range(2, WORKERS + 1))
            store(1)
        time.sleep(max(due - time.monotonic(), 0))
        wait(stored, supervise=restart_workers)
        time.sleep(2)  # wait for duplicate runs of jobs
        times = done()
        once = sum(n == 1 for n in times.values())
        lost = len(stored - times.keys())
        print(f"{len(stored | times.keys())} jobs: {once} once, {len(times) - once} more than once, {lost} never", flush=True)
        if late and DELAYED_JOBS > 1:
            sys.exit(f"error: {len(late)} delayed jobs were enqueued after they were due: raise --delay")
        check()
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
