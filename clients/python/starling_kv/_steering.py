"""Keeps requests from waiting for a node that has gone silent, by the rules in docs/retries.md#silent-nodes.

Like an endpoint's health, the estimates and the budget are only a guide, so threads update them without a lock.
"""

import math
import time
from collections import defaultdict
from typing import NamedTuple

import httpx

from ._errors import StarlingError
from ._pool import Endpoint, Pool
from ._process import ProcessLock
from ._runners import Send, Sleep, Spawn, Steps

MAX_SMALL_BODY = 32 * 1024
_MIN_LATE_DELAY = 0.02
_FIRST_LATE_DELAY = 1  # This applies until a latency has been measured.
# After a second, a node asks its peers for earlier attempts of a write. A quicker retry could revive an overwritten value.
_MIN_RETRY_DELAY = 1
_RECHECK_INTERVAL = 0.1  # How often an overdue attempt looks for another endpoint.
_PROBE_INTERVAL = 1
_MAX_PROBE_DOUBLINGS = 4
_HEDGE_COST = 20  # Each request earns 1.
_MAX_BUDGET = 2000


class Kind(NamedTuple):
    """The requests that share a latency estimate."""

    is_read: bool
    is_bulk: bool


class Latency:
    """Estimates the time until a response begins, as RFC 6298 does for round trips."""

    def __init__(self) -> None:
        self._estimate: tuple[float, float] | None = None  # The mean and the deviation.

    @property
    def late_delay(self) -> float:
        if not self._estimate:
            return _FIRST_LATE_DELAY
        mean, deviation = self._estimate
        return max(_MIN_LATE_DELAY, 3 * mean + 4 * deviation)

    @property
    def retry_delay(self) -> float:
        return max(_MIN_RETRY_DELAY, 2 * self.late_delay)

    def observe(self, seconds: float) -> None:
        if not self._estimate:
            self._estimate = seconds, seconds / 2
            return
        mean, deviation = self._estimate
        difference = min(seconds, self.late_delay) - mean  # The cap keeps one pause from hiding the next.
        self._estimate = mean + difference / 8, deviation + (abs(difference) - deviation) / 4


class Monitor:
    """Records the progress of a request in its endpoint's health. Without a latency, the request is never late."""

    def __init__(self, endpoint: Endpoint, latency: Latency | None, is_measured: bool = True) -> None:
        self.endpoint = endpoint
        self.latency = latency
        self.sent = time.monotonic()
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
        self._latencies: defaultdict[Kind, Latency] = defaultdict(Latency)
        self._plain_reads = self._latencies[Kind(is_read=True, is_bulk=False)]
        self._budget = _MAX_BUDGET
        self._lock = ProcessLock()

    def count_request(self) -> None:
        self._budget = min(_MAX_BUDGET, self._budget + 1)

    def monitor(self, endpoint: Endpoint, kind: Kind | None) -> Monitor:
        """Return the monitor for an attempt. A long poll has no kind."""
        return Monitor(endpoint, self._latencies[kind] if kind and self._is_enabled else None)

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
            quiet = time.monotonic() - max(monitor.sent, monitor.endpoint.last_heard)
            hedges = may_hedge and not monitor.has_response and self._budget >= _HEDGE_COST and quiet < latency.retry_delay
            delay = (latency.late_delay if hedges else latency.retry_delay) - quiet
            if delay <= 0 and self._pool.has_alternative(tried) and (not is_long or monitor.endpoint.failures):
                self._budget -= _HEDGE_COST if hedges else 0
                return
            yield Sleep(delay if delay > 0 else _RECHECK_INTERVAL)
            yield from self.start_probes()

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
        request = httpx.Request(
            "GET", f"{endpoint.url}/readyz", headers={"prefer": "allow-full"},
            extensions={"timeout": httpx.Timeout(self._plain_reads.retry_delay).as_dict()},
        )
        try:
            response, _ = yield Send(request)
        except Exception:  # noqa: BLE001 - no caller could receive it, and a custom transport may raise anything
            if endpoint.is_silent():  # It may have served a request meanwhile.
                endpoint.mark_failed()
        else:
            if response.status_code < 500 and endpoint.is_silent():
                endpoint.mark_probed()
        endpoint.next_probe = began + _PROBE_INTERVAL


def is_conclusive(error: BaseException, is_read: bool) -> bool:
    """Report whether the request's other attempt no longer matters."""
    if not isinstance(error, StarlingError):
        return True
    return is_read and 400 <= (error.status or 0) < 500 and not error.retryable
