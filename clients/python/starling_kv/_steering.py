"""Keeps requests from waiting for a node that has gone silent, by the rules in docs/retries.md#silent-nodes.

Like an endpoint's health, the estimates and the budget are only a guide, so threads update them without a lock.
"""

import math
import time
from enum import IntEnum

from ._errors import StarlingError
from ._messages import Request
from ._pool import Endpoint, Pool
from ._process import ProcessLock
from ._runners import Sleep, Spawn, Steps

_MIN_LATE_DELAY = 0.02
_FIRST_LATE_DELAY = 1  # This applies until a latency has been measured.
# After a second, a node asks its peers for earlier attempts of a write. A quicker retry could revive an overwritten value.
_MIN_RETRY_DELAY = 1
_RECHECK_INTERVAL = 0.1  # How often an overdue attempt looks for another endpoint.
_PROBE_INTERVAL = 1
_MAX_PROBE_DOUBLINGS = 4
_HEDGE_COST = 20  # Each request earns 1.
_MAX_BUDGET = 2000


class Kind(IntEnum):
    """The requests that share a latency estimate. Batches, listings and large uploads are bulk requests."""

    READ = 0
    WRITE = 1
    BULK_READ = 2
    BULK_WRITE = 3


class Latency:
    """Estimates the time until a response begins, as RFC 6298 does for round trips."""

    def __init__(self) -> None:
        self._estimate: tuple[float, float] | None = None  # The mean and the deviation.
        self.late_delay: float = _FIRST_LATE_DELAY

    @property
    def retry_delay(self) -> float:
        return max(_MIN_RETRY_DELAY, 2 * self.late_delay)

    def observe(self, seconds: float) -> None:
        if self._estimate:
            mean, deviation = self._estimate
            difference = min(seconds, self.late_delay) - mean  # The cap keeps one pause from hiding the next.
            mean, deviation = mean + difference / 8, deviation + (abs(difference) - deviation) / 4
        else:
            mean, deviation = seconds, seconds / 2
        self._estimate, self.late_delay = (mean, deviation), max(_MIN_LATE_DELAY, 3 * mean + 4 * deviation)


class Monitor:
    """Records the progress of a request in its endpoint's health. Without a latency, the request is never late."""

    __slots__ = "_is_measured", "endpoint", "has_response", "latency", "sent"

    def __init__(self, endpoint: Endpoint, latency: Latency | None, is_measured: bool = True) -> None:
        self.endpoint = endpoint
        self.latency = latency
        self.sent = 0.0
        self.has_response = False
        self._is_measured = is_measured

    def note_sending(self) -> None:
        """Schedule the endpoint's silence. Only a response calls it off, so a cancelled request counts against the endpoint."""
        self.sent, self.has_response = time.monotonic(), False
        if self.latency:
            self.endpoint.silent_from = min(self.endpoint.silent_from, self.sent + self.latency.late_delay)

    def note_progress(self, status: int) -> None:
        """Record that the headers of the response, or a part of its body, have arrived."""
        self.endpoint.last_heard = now = time.monotonic()
        if status < 500 and not self.has_response:
            self.endpoint.silent_from, self.endpoint.passed_probes = math.inf, 0
            if self.latency and self._is_measured:
                self.latency.observe(now - self.sent)
        self.has_response = True


class Steering:
    """Decides when a request leaves its endpoint, and probes the silent endpoints. Pool.pick avoids them."""

    def __init__(self, pool: Pool, is_enabled: bool) -> None:
        self._pool = pool
        self._is_enabled = is_enabled
        self._latencies = [Latency() for _ in Kind]
        self._plain_reads = self._latencies[Kind.READ]
        self._budget = _MAX_BUDGET
        self._lock = ProcessLock()

    def count_request(self) -> None:
        self._budget = min(_MAX_BUDGET, self._budget + 1)

    def monitor(self, endpoint: Endpoint, kind: Kind | None) -> Monitor:
        """Return the monitor for an attempt. A long poll has no kind."""
        return Monitor(endpoint, self._latencies[kind] if kind is not None and self._is_enabled else None)

    def monitor_auxiliary(self, endpoint: Endpoint) -> Monitor:
        """Return the monitor for a request that prepares an attempt. It involves no replicas, so it would distort the estimate."""
        return Monitor(endpoint, self._plain_reads if self._is_enabled else None, is_measured=False)

    def shorten_limit(self, monitor: Monitor, tried: list[Endpoint], limit: float) -> float:
        """Return the time limit for a request that has to end before the next attempt can begin."""
        return min(limit, monitor.latency.retry_delay) if monitor.latency and self._pool.has_alternative(tried) else limit

    def await_silence(self, monitor: Monitor, tried: list[Endpoint], may_hedge: bool, is_long: bool) -> Steps[None]:
        """Return when the next attempt may start beside the monitor's pending one. A long write also needs a failed probe."""
        latency = monitor.latency
        assert latency
        while True:
            yield from self.start_probes()
            quiet = time.monotonic() - max(monitor.sent, monitor.endpoint.last_heard)
            hedges = may_hedge and not monitor.has_response and self._budget >= _HEDGE_COST and quiet < latency.retry_delay
            delay = (latency.late_delay if hedges else latency.retry_delay) - quiet
            if delay <= 0 and self._pool.has_alternative(tried) and (not is_long or monitor.endpoint.failures):
                self._budget -= _HEDGE_COST if hedges else 0
                return
            yield Sleep(delay if delay > 0 else _RECHECK_INTERVAL)

    def start_probes(self) -> Steps[None]:
        """Start the probes that are due. Only requests call this, so an idle client sends nothing."""
        for endpoint in self._pool.list_candidates() if self._pool.has_choice() else []:
            if endpoint.is_silent() and self._claim_probe(endpoint):
                yield Spawn(self._probe(endpoint))

    def _claim_probe(self, endpoint: Endpoint) -> bool:
        now, delay = time.monotonic(), self._plain_reads.retry_delay
        with self._lock:
            if now < max(endpoint.next_probe, endpoint.silent_from + delay * 2 ** min(endpoint.passed_probes, _MAX_PROBE_DOUBLINGS)):
                return False
            # The claim outlasts the limits for connecting, writing and reading. It must expire, because a probe never
            # finishes in a forked process or a stopped event loop.
            endpoint.next_probe = now + 3 * delay + _PROBE_INTERVAL
            return True

    def _probe(self, endpoint: Endpoint) -> Steps[None]:
        began = time.monotonic()
        request = Request(endpoint.address, "GET", "/readyz", {"prefer": "allow-full"}, b"", self._plain_reads.retry_delay, is_probe=True)
        try:
            status, _, _ = yield request
        except Exception:  # noqa: BLE001 - no caller could receive it
            if endpoint.is_silent():  # It may have served a request meanwhile.
                endpoint.mark_failed()
        else:
            if status < 500 and endpoint.is_silent():
                endpoint.mark_probed()
        endpoint.next_probe = began + _PROBE_INTERVAL


def is_conclusive(error: BaseException, is_read: bool) -> bool:
    """Report whether the request's other attempt no longer matters."""
    if not isinstance(error, StarlingError):
        return True
    return error.final or (is_read and 400 <= (error.status or 0) < 500 and not error.retryable)
