"""Acquire, renew and release a lock.

The program checks that the lock has one holder at a time, and that a holder whose lock has expired cannot disturb the next one.
"""

import argparse
import random
import time
import uuid

from starling_kv import Client, StarlingError


class Lock:
    """A key in a linearizable bucket. Its TTL, in seconds, frees it if the holder crashes."""

    def __init__(self, bucket, key, ttl):
        self.bucket, self.key, self.ttl = bucket, key, ttl
        self.etag = None  # identifies this holder's latest successful write
        self.expires = 0  # the protected work must stop before time.monotonic() reaches this

    def acquire(self, timeout=60):
        """Wait until the lock is held, or raise TimeoutError."""
        deadline = time.monotonic() + timeout
        while not self._write(exclusive=True):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.key} was not acquired within {timeout} seconds")
            time.sleep(random.uniform(0.1, 0.3))  # keeps the waiting clients apart

    def renew(self):
        """Restart the TTL. If this returns False or raises an error, the caller must stop the protected work."""
        return self.etag is not None and self._write(if_match=self.etag)

    def release(self):
        """Free the lock, unless it has already expired or has another holder."""
        etag, self.etag, self.expires = self.etag, None, 0
        if etag is None:
            return
        try:
            self.bucket.delete(self.key, if_match=etag)
        except StarlingError as error:
            if error.code != "precondition":
                raise

    def _write(self, **condition):
        sent = time.monotonic()  # the TTL may start as early as the first attempt
        try:
            written = self.bucket.put(self.key, "locked", ttl=self.ttl, **condition)
        except StarlingError as error:
            if error.code == "precondition" or error.outcome == "unknown":
                return False  # if the write was stored, its TTL removes it
            raise
        self.etag, self.expires = written.etag, sent + self.ttl
        return True


def main(client):
    bucket, key = client.bucket("example-locks"), f"report-{uuid.uuid4()}"
    bucket.set_properties(home=True)  # only a linearizable bucket can renew and release a lock by its ETag
    first, second = Lock(bucket, key, ttl=1), Lock(bucket, key, ttl=30)

    # The first holder stalls for longer than its TTL, while the second waits for the lock.
    first.acquire()
    second.acquire()
    assert time.monotonic() >= first.expires, "the lock has two holders"
    if first.renew():
        raise SystemExit("the renewal of an expired lock was not rejected")
    first.release()

    for _ in range(3):
        # Do one step of the protected work here, and finish it before second.expires.
        if not second.renew():
            raise SystemExit("the lock was lost")
    second.release()

    assert not bucket.get(key).siblings, "the lock was not released"
    print("the second holder waited for the first to expire, renewed the lock and released it")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", default="127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", help="the nodes' HTTP addresses")
    with Client(parser.parse_args().nodes.split(",")) as cluster:
        main(cluster)
