import contextlib
import math
import random
import time
from collections.abc import Sequence
from enum import IntEnum
from typing import Any

from ._address import Address
from ._process import ProcessLock

_MAX_PENALTY = 30
_ROSTER_INTERVAL = 60
# A discovered address that was unused for this long is verified again, because another server may have taken it over.
_IDENTITY_LIFETIME = 2


class _Trouble(IntEnum):
    NONE = 0
    SILENT = 1
    PENALIZED = 2
    FAILED = 3
    """Silent after a failure. This ranks last, so that probes test the endpoint instead of the application's requests."""


class Endpoint:
    """The address of one node, with its health. Health only guides the choice of a node, so threads update it without a lock."""

    def __init__(self, address: str, node: str | None = None, allow_token_over_http: bool = False) -> None:
        self.address = Address(address)
        self.url = self.address.url
        self.node = node  # The name of the member that is expected at a discovered address.
        self.failures = 0
        self.suspect_until = 0.0  # After a failure, other endpoints are preferred until this time.
        self.busy_until = 0.0  # The node has asked, with Retry-After, for no requests until this time.
        self.last_response = -math.inf
        self.silent_from = math.inf  # When the first request since the last served one is late. See _steering.
        self.last_heard = -math.inf  # When any part of a response last arrived, except for a probe.
        self.passed_probes = 0  # The number since the endpoint last served a request.
        self.next_probe = 0.0
        self.keeps_paths_until = 0.0  # Until this time, paths are trusted to reach the node unchanged.
        self.gets_token = self.address.is_tls or self.address.is_loopback or allow_token_over_http

    def is_suspect(self) -> bool:
        return self.suspect_until > time.monotonic()

    def is_silent(self) -> bool:
        return self.silent_from <= time.monotonic()

    def is_down(self) -> bool:
        return self.is_suspect() or self.rank_trouble() == _Trouble.FAILED

    def rank_trouble(self) -> _Trouble:
        if self.is_silent() and self.failures:
            return _Trouble.FAILED
        if max(self.suspect_until, self.busy_until) > time.monotonic():
            return _Trouble.PENALIZED
        return _Trouble.SILENT if self.is_silent() else _Trouble.NONE

    def mark_responded(self) -> None:
        self.failures, self.suspect_until, self.last_response = 0, 0, time.monotonic()

    def mark_probed(self) -> None:
        """Record a passed probe. It leaves last_response, because it does not show which node is at the address."""
        self.failures, self.suspect_until, self.silent_from = 0, 0, math.inf
        self.passed_probes += 1

    def mark_failed(self) -> None:
        self.failures += 1
        self.start_penalty()

    def start_penalty(self) -> None:
        self.suspect_until = time.monotonic() + min(_MAX_PENALTY, 2 ** min(self.failures - 1, 10))


class Pool:
    """Chooses the endpoint for each attempt. Discovered nodes are spares, which are used only while all given endpoints fail."""

    def __init__(self, addresses: Sequence[str], allow_token_over_http: bool = False) -> None:
        if not addresses:
            raise ValueError("no endpoints given: name at least one node, as host:port")
        self._given = [Endpoint(address, allow_token_over_http=allow_token_over_http) for address in addresses]
        self.is_secure = any(e.address.is_tls for e in self._given)
        self._spares: list[Endpoint] = []
        self._cluster: str | None = None
        self._roster_due = 0.0
        self._lock = ProcessLock()

    def pick(self, tried: list[Endpoint]) -> Endpoint:
        """Return a given endpoint. Prefer healthy ones, then the least tried, then the shortest silence, and otherwise take turns."""
        now = time.monotonic()
        best, *others = self._given
        if not tried and best.suspect_until <= now < best.silent_from and best.busy_until <= now:
            self._given = [*others, best]  # Without the lock, two threads may take the same turn, which is harmless.
            return best
        with self._lock:
            best = min(self._given, key=lambda e: (e.rank_trouble(), tried.count(e), max(0, now - e.silent_from)))
            self._given = [*(e for e in self._given if e is not best), best]  # A fork must not find the list half changed.
            return best

    def find_other_healthy(self, endpoint: Endpoint) -> Endpoint | None:
        return next((other for other in self._given if other is not endpoint and not other.failures and not other.is_silent()), None)

    def has_choice(self) -> bool:
        return len(self._given) + len(self._spares) > 1

    def is_calm(self) -> bool:
        """Report whether no given endpoint is silent or has just failed. No request then needs a probe or a spare."""
        now = time.monotonic()
        for endpoint in self._given:
            if not endpoint.suspect_until <= now < endpoint.silent_from:
                return False
        return True

    def list_candidates(self) -> list[Endpoint]:
        """Return the endpoints that requests may use now."""
        with self._lock:
            return self._given + self._spares if all(e.is_down() for e in self._given) else self._given

    def has_alternative(self, tried: list[Endpoint]) -> bool:
        return any(e not in tried and e.rank_trouble() == _Trouble.NONE for e in self.list_candidates())

    def list_spares(self, tried: list[Endpoint]) -> list[Endpoint]:
        """Return the spares to try for one attempt. They are few, because advertised addresses may be unreachable from here."""
        spares = (e for e in self.list_candidates() if e.node is not None and not e.is_down())
        return sorted(spares, key=lambda e: (e.rank_trouble(), e.failures, tried.count(e)))[:2]

    def claim_roster(self, endpoint: Endpoint) -> bool:
        """Report whether the caller must fetch the member list from the endpoint before it sends a request there."""
        now = time.monotonic()
        if now >= self._roster_due:
            with self._lock:
                if now >= self._roster_due:
                    self._roster_due = now + _ROSTER_INTERVAL
                    return True
        return endpoint.failures > 0 or (endpoint.node is not None and now - endpoint.last_response > _IDENTITY_LIFETIME)

    def expire_roster(self) -> None:
        """Make the next attempt fetch the member list."""
        with self._lock:
            self._roster_due = 0

    def accept_roster(self, source: Endpoint, roster: dict[str, Any]) -> bool:
        """Update the spares. Return False if a discovered endpoint is not the expected node. The first list fixes the cluster's ID."""
        with self._lock:
            self._cluster = self._cluster or roster.get("cluster_id")
            is_ours = bool(self._cluster) and roster.get("cluster_id") == self._cluster
            if source.node is not None and not (is_ours and roster.get("node") == source.node):
                return False
            if is_ours:
                self._replace_spares(roster.get("nodes", []))
            return True

    def _replace_spares(self, nodes: list[dict[str, Any]]) -> None:
        known = {(e.url, e.node): e for e in self._spares}
        self._spares = []
        for node in nodes:
            url = f"{'https' if self.is_secure else 'http'}://{node.get('client_addr', '')}"
            if node.get("member") and all(e.url != url for e in self._given):
                with contextlib.suppress(ValueError):  # The member advertises no usable address.
                    self._spares.append(known.get((url, node["name"])) or Endpoint(url, node["name"]))
        random.shuffle(self._spares)  # This keeps all clients from failing over to the same node.
