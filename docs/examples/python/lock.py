"""Acquire, renew and release a lock.

The program checks that the lock has one holder at a time, and that a holder whose lock has expired cannot disturb the next one.
"""

import random
import time
import uuid

import starling


class Lock:
    """A key in a linearizable bucket. Its TTL, in seconds, frees it if the holder crashes."""

    def __init__(self, client, path, ttl):
        self.client, self.path, self.ttl = client, path, ttl
        self.etag = None  # identifies this holder's latest successful write
        self.expires = 0  # the protected work must stop before time.monotonic() reaches this

    def acquire(self, timeout=60):
        """Wait until the lock is held, or raise TimeoutError."""
        deadline = time.monotonic() + timeout
        while not self._write("&exclusive=true", {}):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.path} was not acquired within {timeout} seconds")
            time.sleep(random.uniform(0.1, 0.3))  # keeps the waiting clients apart

    def renew(self):
        """Restart the TTL. If this returns False or raises an error, the caller must stop the protected work."""
        return self.etag is not None and self._write("", {"If-Match": self.etag})

    def release(self):
        """Free the lock, unless it has already expired or has another holder."""
        etag, self.etag, self.expires = self.etag, None, 0
        if etag is not None:
            self.client.request("DELETE", self.path, headers={"If-Match": etag}, allow=[412])

    def _write(self, parameters, headers):
        sent = time.monotonic()  # the TTL may start as early as the first attempt
        try:
            response = self.client.request("PUT", f"{self.path}?ttl={self.ttl}{parameters}", "locked", headers, allow=[412])
        except starling.Error as error:
            if error.unknown:
                return False  # if the write was stored, its TTL removes it
            raise
        # Status 204 without an ETag means that the write was stored, but has since expired or been replaced.
        if response.status == 412 or "ETag" not in response.headers:
            return False
        self.etag, self.expires = response.headers["ETag"], sent + self.ttl
        return True


def main():
    client = starling.connect()
    # Renewing a lock is atomic only in a linearizable bucket.
    client.request("PUT", "/buckets/example-locks", '{"home": true}')
    path = f"/kv/example-locks/report-{uuid.uuid4()}"
    first, second = Lock(client, path, ttl=1), Lock(client, path, ttl=30)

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

    values, _ = client.get(path)
    assert not values, "the lock was not released"
    print("the second holder waited for the first to expire, renewed the lock and released it")


if __name__ == "__main__":
    main()
