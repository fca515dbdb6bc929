"""Retries and failover. Writes are as safe to retry as reads, because all attempts carry the same write ID."""

import contextlib
import copy
import json
import logging
import math
import random
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from ._clock import Clock
from ._confirm import Effects, WriteEffect, classify_answer, classify_failure, needs_confirmation
from ._encoding import drop_none, format_header, format_parameter, format_path, is_fragile_path, to_seconds
from ._errors import Feature, StarlingError, parse_error
from ._messages import CONNECT_TIMEOUT, MAX_SMALL_BODY, Headers, NetworkError, Request
from ._pool import Endpoint, Pool
from ._process import ProcessLock
from ._runners import Race, Resolve, Sleep, Steps
from ._steering import Kind, Monitor, Steering, is_conclusive

Token = str | Callable[[], str | Awaitable[str]] | None

CONTEXT = "x-starling-context"
_SESSION = "x-starling-session"
LONG_TIMEOUT = 60  # The time limit for deleting a collection, which may be large.
SHORTFALLS = "quorum_unreached", "timeout"  # The error codes which say that too few replicas have replied.
_DEFAULT_TIMEOUT = 5  # The cluster's time limit for a request that sets none.
_GRACE = 5  # The client waits this much longer than the cluster.
_SECOND_SAMPLE_TIMEOUT = 1
_MAX_RETRY_AFTER = 30
_MIN_UPLOAD_RATE = 8192  # In bytes per second, as on the nodes.
_MAX_UPLOAD_TIME = 120  # The lifetime of a write ID.
# These paths lead to no route, unless a proxy resolves dot segments or merges slashes, as nginx does if its proxy_pass has a path.
_PATH_PROBES = "x%2F..%2Flivez", "%2Flivez"
_PATH_CHECK_INTERVAL = 60
_DERIVED_TOKEN_PREFIX = "sd_"
_KEY_ROUTES = frozenset({"kv", "counter", "set", "hash", "zset", "expire"})  # Shared connections serve these, for one key.
_encode_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
_HEADER_OPTIONS = {
    "context": CONTEXT, "if_match": "if-match", "if_none_match": "if-none-match", "write_id": "x-starling-write-id", "prefer": "prefer",
}

log = logging.getLogger("starling_kv")


class SessionToken:
    """The token of a session. Concurrent requests may finish in any order, so the largest token counts."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._lock = ProcessLock()

    def advance(self, received: str) -> None:
        with self._lock:
            self.text = max(self.text, received)


@dataclass(slots=True)
class Call:
    """A request, and its state across attempts."""

    method: str
    path: str
    options: Mapping[str, Any]
    """Query parameters, except for those in _HEADER_OPTIONS."""
    body: bytes | dict[str, Any] | Callable[[], dict[str, Any]] | None = None
    headers: Headers = field(default_factory=dict)
    write: Literal["header", "body"] | None = None
    """Marks a write, and says where its write IDs are. The transport adds the ID only to the header."""
    has_new_ids: bool = False
    """Promises that the client has generated all write IDs. Only then can the attempts be numbered."""
    allow_missing: bool = False
    """Makes the error not_found an ordinary reply."""
    is_listing: bool = False
    has_fallback: bool = False
    """Says that the caller has another way if the condition fails or too few replicas reply, so that waiting would only delay it."""
    feature: Feature | None = None

    tried: list[Endpoint] = field(default_factory=list)
    retries: list[Effects] | None = None
    """Set in the attempts that start before the result of a first attempt has been reported. Each adds its effects."""
    retry_at: dict[Endpoint, float] = field(default_factory=dict)
    """When the Retry-After that this request got from each endpoint ends."""
    attempts: int = 0
    sent: int = 0
    """The number of attempts that may have reached a node."""
    may_be_applied: bool = False
    """Once an attempt may have been applied, the outcome stays unknown, unless a node reports a final refusal."""
    is_overlapping: bool = False
    """Whether another attempt is still open."""
    has_renewed_token: bool = False
    write_id: str | None = None
    session: SessionToken | None = None
    session_token: str | None = None
    """All attempts of a write send this token. A newer one may cover data that is newer than the write ID, and fail the retry."""
    token: str = field(default="", repr=False)
    """The access token of the latest attempt."""

    @property
    def is_read(self) -> bool:
        """Whether the request changes nothing. Bucket properties are changed by PUT and DELETE without a write ID."""
        return not self.write and self.method in ("GET", "POST")

    @property
    def has_outcome(self) -> bool:
        """Whether the request changes keys. A delete by prefix does that without a write ID."""
        return self.write is not None or self.feature is Feature.PREFIX_DELETES

    @property
    def in_doubt(self) -> bool:
        return self.may_be_applied or self.is_overlapping

    @property
    def time_limit(self) -> float:
        limit = self.options.get("wait") or self.options.get("timeout")
        return (to_seconds(limit) if limit else _DEFAULT_TIMEOUT) + _GRACE

    def classify(self) -> Kind | None:
        """Return None for a long poll, whose duration says nothing about the node."""
        if self.options.get("wait"):
            return None
        if self.is_listing or self.path == "batch" or (self.body and len(self.encode_body()) > MAX_SMALL_BODY):
            return Kind.BULK_READ if self.is_read else Kind.BULK_WRITE
        return Kind.READ if self.is_read else Kind.WRITE

    def may_leave_early(self) -> bool:
        """Report whether an attempt may be repeated before its time limit. A large upload may simply be slow."""
        return self.is_read or (self.write is not None and len(self.encode_body()) <= MAX_SMALL_BODY)

    def is_long_write(self) -> bool:
        """Deleting a large collection is slow on a healthy node too, and a retry would not count the items that are gone."""
        return not self.is_read and self.time_limit >= LONG_TIMEOUT

    def may_hedge(self) -> bool:
        return self.is_read and self.attempts == 1 and self.options.get("hedge") != "off"

    def falls_back(self, error: StarlingError) -> bool:
        return self.has_fallback and error.code in SHORTFALLS and not self.in_doubt

    def encode_body(self) -> bytes:
        """Return the body. The first call fixes it, with the write IDs in it, for all attempts."""
        if isinstance(self.body, bytes):
            return self.body
        fields = self.body() if callable(self.body) else self.body
        if fields is None:
            return b""
        self.body, self.headers = _encode_json(drop_none(fields)).encode(), {**self.headers, "content-type": "application/json"}
        return self.body

    def drop_refused_id(self, error: StarlingError) -> bool:
        """Drop a generated write ID that the cluster has refused, if it is certain that no attempt was applied."""
        if error.code != "write_id_expired" or self.in_doubt or self.write != "header" or not self.has_new_ids:
            return False
        self.write_id, self.sent = None, 0
        return True

    def record_failure(self, error: StarlingError) -> StarlingError:
        """Record the error of one attempt, and make it describe the whole request."""
        self.may_be_applied |= error.outcome == "unknown"
        error.outcome = None if not self.has_outcome else "unknown" if self.in_doubt and not error.final else "not_applied"
        if not error.attempts:  # The last error of a backup is recorded twice: see Transport._race.
            error.message = f"{self.method} /{self.path}: {error.message}"
        error.attempts, error.write_id, error.context = self.attempts, self.write_id, self.options.get("context")
        return error

    def build_request(self, monitor: Monitor, token: str, limit: float) -> Request:
        body = self.encode_body() if self.body else b""
        headers, query = {"accept": "application/json", **self.headers}, []
        for name, value in self.options.items():
            if value is None:
                continue
            if header := _HEADER_OPTIONS.get(name):
                headers[header] = format_header(header, value)
            else:
                query.append(format_parameter(name, value))
        if self.session:
            headers[_SESSION] = format_header(_SESSION, self.session_token or self.session.text)
        if token and monitor.endpoint.gets_token:
            headers["authorization"] = format_header("authorization", f"Bearer {token}")
        if self.write and self.has_new_ids:
            headers["x-starling-attempt"] = str(self.sent + 1)
            if self.write_id:
                headers["x-starling-write-id"] = self.write_id
        if body and self.attempts > 1:  # The first attempt may have timed out while its body was leaving the network's buffers.
            limit += min(_MAX_UPLOAD_TIME, len(body) // _MIN_UPLOAD_RATE)
        names = self.path.split("/")
        bucket = names[1] if len(names) == 3 and names[0] in _KEY_ROUTES and len(body) <= MAX_SMALL_BODY else None
        target = f"/v1/{self.path}?{'&'.join(query)}" if query else f"/v1/{self.path}"
        return Request(monitor.endpoint.address, self.method, target, headers, body, limit, monitor.note_progress, bucket)


@dataclass(slots=True)
class Reply:
    status: int
    headers: Headers
    body: bytes
    call: Call

    @property
    def etag(self) -> str | None:
        """A proxy that compresses a response marks its ETag as weak, and a weak ETag never satisfies If-Match."""
        return self.headers.get("etag", "").removeprefix("W/") or None

    def find_json(self) -> dict[str, Any]:
        """Return the JSON object in the body, or an empty one. The response may come from a proxy instead of a node."""
        try:
            fields = json.loads(self.body.decode())
        except ValueError:
            return {}
        return fields if isinstance(fields, dict) else {}

    def json(self, *required: str) -> dict[str, Any]:
        """Return the JSON object in the body. It must have the required fields, which a proxy's own JSON would lack."""
        if not (fields := self.find_json()):
            raise self.reject("is not JSON")
        if not all(name in fields for name in required):
            raise self.reject("lacks the expected fields")
        return fields

    def check_origin(self) -> None:
        """Raise an error unless a response with a value has the headers that a node adds."""
        if CONTEXT not in self.headers and "x-starling-checksum" not in self.headers:
            raise self.reject("lacks Starling's headers")

    def reject(self, problem: str) -> StarlingError:
        """Return the error for a response that reports success, but cannot have come from a node."""
        message = f"the response {problem}: check that the address leads to Starling"
        return self.call.record_failure(StarlingError("bad_response", message, self.status, "unknown"))

    def find_error(self) -> StarlingError | None:
        if 200 <= self.status <= 300 or self.status == 304:
            return None
        fields = self.find_json()
        if not (isinstance(fields.get("code"), str) and isinstance(fields.get("message"), str)):
            text = " ".join(self.body[:200].decode(errors="replace").split())
            fields = {"code": "bad_response", "message": f"status {self.status}: {text}"}
        if self.call.feature:
            fields["message"] = self.call.feature.explain_refusal(fields["message"])
        return parse_error(self.status, fields, self.call.has_outcome)

    def list_effects(self) -> Effects:
        """Return what a successful attempt has done to its writes."""
        if self.call.write != "body":
            return [WriteEffect.APPLIED]
        return [classify_answer(answer) for answer in self.find_json().get("answers", [])]

    def refuses_write(self) -> bool:
        """Report whether a batch has refused a write that another attempt may still apply. The batch as a whole succeeds even then."""
        answers = self.find_json().get("answers", []) if self.call.write == "body" else []
        errors = (answer.get("error", {}) for answer in answers)
        return any(error.get("code") in ("write_id_expired", "precondition") and not error.get("final") for error in errors)


class Transport:
    def __init__(self, pool: Pool, token: Token, attempts: int, discovery: bool, steering: Steering) -> None:
        if attempts < 1:
            raise ValueError("attempts must be at least 1")
        self.attempts = attempts
        self.clock = Clock()
        self._pool = pool
        self._tokens = _Tokens(token)
        self._discovery = discovery
        self._steering = steering
        self._session: SessionToken | None = None

    def bind_session(self, session: SessionToken) -> Self:
        """Return a transport that shares this one's endpoints and access token, and sends its requests in the session."""
        bound = copy.copy(self)
        bound._session = session
        return bound

    def send(self, call: Call) -> Steps[Reply]:
        """Send a request until it succeeds, fails permanently, or has no attempts left."""
        call.session = self._session
        if call.session and call.write:
            call.session_token = call.session_token or call.session.text
        self._steering.count_request()
        return self._send_attempts(call)

    def _send_attempts(self, call: Call) -> Steps[Reply]:
        while True:
            call.attempts += 1
            try:
                return (yield from self._attempt(call))
            except StarlingError as error:
                call.record_failure(error)
                self.learn_from_error(call, error)
                if not (error.retryable or call.drop_refused_id(error)) or call.falls_back(error) or call.attempts >= self.attempts:
                    raise
                log.info("retrying after %s", error)
            yield back_off(call.attempts)

    def learn_from_error(self, call: Call, error: StarlingError) -> None:
        """Keep later requests from failing for the same reason: a wrong time, or a token that belongs to another user."""
        # Only a first attempt casts doubt on the clock, because a busy key also refuses retries whose time is right.
        if error.code == "write_id_expired" and error.write_id and call.has_new_ids and call.sent == 1:
            self.clock.note_refusal(error.write_id)
        elif error.status in (403, 431) or (error.status, error.code) == (400, "bad_response"):
            self._tokens.discard(call.token)

    def fetch_key(self, bucket: str, key: str, options: Mapping[str, Any]) -> Steps[Reply]:
        reply = yield from self.send(Call("GET", format_path("kv", bucket, key), options, allow_missing=True))
        if reply.status != 404:
            reply.check_origin()
        return reply

    def fetch_json(self, call: Call, *required: str) -> Steps[dict[str, Any]]:
        return (yield from self.send(call)).json(*required)

    def _attempt(self, call: Call) -> Steps[Reply]:
        if (token := self._tokens.current) is None:
            token = yield from self._tokens.get()
        discover = self._discovery and not token.startswith(_DERIVED_TOKEN_PREFIX)
        endpoint = None if self._pool.is_calm() else (yield from self._react_to_trouble(call, token, discover))
        if not endpoint:
            call.tried.append(endpoint := self._pool.pick(call.tried))
            if endpoint.failures:
                endpoint.start_penalty()  # This request tests whether the endpoint has recovered. Keep the others away meanwhile.
            if discover and self._pool.claim_roster(endpoint):
                yield from self._check_roster(endpoint, call, token)
        resume_at = max(endpoint.busy_until, call.retry_at.get(endpoint, 0)) if call.retry_at else endpoint.busy_until
        if resume_at and (delay := resume_at - time.monotonic()) > 0:
            yield Sleep(delay)
        if is_fragile_path(call.path) and endpoint.keeps_paths_until < time.monotonic():
            yield from self._check_paths(endpoint, call)
        if call.write and not call.sent and not call.options.get("write_id") and self.clock.needs_sample(None):
            yield from self._calibrate_clock(endpoint, call)
        if call.write == "header" and not call.write_id:
            call.write_id = call.options.get("write_id") or self.clock.create_write_id()
            call.has_new_ids = not call.options.get("write_id")
        monitor = self._steering.monitor(endpoint, call.classify())
        if not (monitor.latency and call.attempts < self.attempts and self._pool.has_choice() and call.may_leave_early()):
            return (yield from self._deliver_tracked(monitor, call, token))
        if call.retries is not None:
            return (yield from self._race(monitor, call, self._deliver_tracked(monitor, call, token), call.sent + 1))
        # Few attempts become late, so the race is set up only then.
        patience = monitor.latency.late_delay if call.may_hedge() else monitor.latency.retry_delay
        return (yield from self._deliver(monitor, call, token, patience))

    def _race(self, monitor: Monitor, call: Call, attempt: Steps[Reply], sent: int) -> Steps[Reply]:
        """Run an attempt, and start the remaining ones beside it if its node stays silent. The write IDs must be fixed by now.

        sent is the number of the attempt, which counts as sent even if it later fails to connect.
        """
        was_overlapping = call.is_overlapping
        backup: Call | None = None
        is_first_refused = False
        is_numbered_first = bool(call.write) and call.has_new_ids and sent == 1
        retries: list[Effects] = []
        applied: Reply | None = None  # The success of an attempt that was numbered 1. See _confirm.py.

        def is_unconfirmed() -> bool:
            return bool(applied and retries and needs_confirmation(applied.list_effects(), retries))

        def run_attempt() -> Steps[Reply]:
            nonlocal applied
            reply = yield from attempt
            applied = reply if is_numbered_first else None
            if is_unconfirmed():
                yield from self._send_confirmation(monitor.endpoint, replace(call, sent=sent + len(retries), retries=retries))
            return reply

        def back_up() -> Steps[Reply]:
            nonlocal backup
            yield from self._steering.await_silence(monitor, call.tried, call.may_hedge(), call.is_long_write())
            log.info("retrying %s /%s, because %s is silent", call.method, call.path, monitor.endpoint.url)
            call.is_overlapping = True
            backup = replace(call, sent=sent, retries=retries if is_numbered_first else call.retries)
            return (yield from self._send_attempts(backup))

        def is_final(outcome: Reply | BaseException, is_first: bool) -> bool:
            nonlocal is_first_refused
            if applied:
                return not is_unconfirmed()
            if isinstance(outcome, Reply):
                return is_first or not outcome.refuses_write()
            is_first_refused |= is_first and isinstance(outcome, StarlingError) and outcome.outcome == "not_applied"
            if call.has_fallback and not is_first and isinstance(outcome, StarlingError) and outcome.code == "precondition":
                return True
            # The failure of a write decides nothing, because the other attempt may be applied.
            return not backup or is_conclusive(outcome, call.is_read)

        try:
            reply: Reply = yield Race(run_attempt(), back_up(), is_final)
        except StarlingError as error:
            if backup and is_first_refused and not backup.may_be_applied:
                call.is_overlapping, error.outcome = was_overlapping, "not_applied"
            if not applied:
                raise
        finally:
            if backup:
                call.attempts, call.sent = backup.attempts, backup.sent
        if is_unconfirmed():  # The request continues as if the response had been lost.
            message = "the first attempt has succeeded, but a retry may still be applied"
            raise StarlingError("unreachable", message, retryable=True, outcome="unknown")
        return applied or reply

    def _send_confirmation(self, endpoint: Endpoint, call: Call) -> Steps[None]:
        """Send one retry that does not count as an attempt. Its result is in call.retries."""
        with contextlib.suppress(StarlingError):
            yield from self._deliver_tracked(self._steering.monitor(endpoint, call.classify()), call, call.token)

    def _deliver_tracked(self, monitor: Monitor, call: Call, token: str) -> Steps[Reply]:
        """Deliver an attempt, and record its effects in call.retries if that is set."""
        if call.retries is None:
            return (yield from self._deliver(monitor, call, token))
        effects: Effects = []
        call.retries.append(effects)
        try:
            reply = yield from self._deliver(monitor, call, token)
        except StarlingError as error:
            effects.append(classify_failure(error))
            raise
        effects += reply.list_effects()
        return reply

    def _deliver(self, monitor: Monitor, call: Call, token: str, patience: float = math.inf, late: Request | None = None) -> Steps[Reply]:
        """Send an attempt to the monitor's endpoint, and raise the error in its response.

        After patience seconds without a response, this continues in a race. There, late is the request that is already open.
        """
        endpoint = monitor.endpoint
        while True:
            request, late = late or self._start_request(monitor, call, token, call.time_limit), None
            request.late_at = monitor.sent + patience
            if not (reply := (yield from self._exchange(monitor, call, request))):
                return (yield from self._race(monitor, call, self._deliver(monitor, call, token, late=request), call.sent))
            error = reply.find_error()
            # An index that is being built must not keep other requests from the node.
            is_unready = error is not None and error.code == "not_ready" and call.feature not in (Feature.INDEXES, Feature.QUERIES)
            if is_unready:
                endpoint.mark_failed()
            else:
                endpoint.mark_responded()
            if not error or (call.allow_missing and error.code == "not_found"):
                return reply
            if (retry_after := reply.headers.get("retry-after", "")).isdecimal():
                call.retry_at[endpoint] = time.monotonic() + min(int(retry_after), _MAX_RETRY_AFTER)
                if error.code == "overloaded" or is_unready:  # Other errors may concern only this key or token.
                    endpoint.busy_until = call.retry_at[endpoint]

            if reply.status == 401 and token and not endpoint.gets_token:
                error.code = "no_access"
                error.message = (
                    f"the token was not sent, because plain HTTP to {endpoint.url} would expose it: "
                    "use HTTPS, or accept the risk with allow_token_over_http=True"
                )
                raise error
            if reply.status != 401 or call.has_renewed_token or not self._tokens.discard(token):
                raise error
            # A token is renewed once, which does not count as an attempt.
            call.has_renewed_token = True
            token = yield from self._tokens.get()
            call.sent -= 1

    def _calibrate_clock(self, endpoint: Endpoint, call: Call) -> Steps[None]:
        """Learn the cluster's time before a write, because its ID cannot be replaced once an attempt has got no response."""
        if self.clock.needs_sample(endpoint.url):
            yield from self._send_auxiliary(endpoint, call, Call("GET", "livez", {}))
        if (other := self._pool.find_other_healthy(endpoint)) and self.clock.needs_sample(other.url):
            with contextlib.suppress(StarlingError):  # The write needs only one endpoint.
                yield from self._send_auxiliary(other, call, Call("GET", "livez", {}), limit=_SECOND_SAMPLE_TIMEOUT)

    def _send_auxiliary(
        self, endpoint: Endpoint, call: Call, auxiliary: Call, token: str = "", limit: float = _DEFAULT_TIMEOUT + _GRACE
    ) -> Steps[Reply]:
        """Send a request that prepares an attempt of call. If it fails, that attempt has not been sent."""
        monitor = self._steering.monitor_auxiliary(endpoint)
        if call.attempts < self.attempts:
            limit = self._steering.shorten_limit(monitor, [*call.tried, endpoint], limit)
        try:
            reply = yield from self._exchange(monitor, auxiliary, self._start_request(monitor, auxiliary, token, limit))
        except StarlingError as failure:
            failure.outcome = "not_applied"
            raise
        assert reply
        return reply

    def _check_paths(self, endpoint: Endpoint, call: Call) -> Steps[None]:
        """Raise an error unless paths reach the node unchanged."""
        for path in _PATH_PROBES:
            error = (yield from self._send_auxiliary(endpoint, call, Call("GET", path, {}))).find_error()
            if error and error.retryable:
                raise error
            if not error or error.code != "no_route":
                message = f"a proxy at {endpoint.url} may change this key's name: make it forward paths unchanged, or use a batch"
                raise StarlingError("bad_request", message)
        endpoint.keeps_paths_until = time.monotonic() + _PATH_CHECK_INTERVAL

    def _react_to_trouble(self, call: Call, token: str, discover: bool) -> Steps[Endpoint | None]:
        """Start the probes that are due. Return a spare for the attempt, if all given endpoints are down."""
        yield from self._steering.start_probes()
        for spare in self._pool.list_spares(call.tried) if discover else []:
            with contextlib.suppress(StarlingError):
                if self._pool.claim_roster(spare):
                    yield from self._check_roster(spare, call, token)
                call.tried.append(spare)
                return spare
        return None

    def _check_roster(self, endpoint: Endpoint, call: Call, token: str) -> Steps[None]:
        """Fetch the member list from an endpoint. Raise an error if the endpoint must not be used."""
        roster = Call("GET", "cluster", {}, headers={"prefer": "return=minimal"})
        try:
            reply = yield from self._send_auxiliary(endpoint, call, roster, token, CONNECT_TIMEOUT)
        except StarlingError:
            self._pool.expire_roster()
            raise
        # An expired token would otherwise keep the client from verifying any spare.
        if reply.status == 401 and endpoint.gets_token and self._tokens.discard(token):
            self._pool.expire_roster()
        if not self._pool.accept_roster(endpoint, reply.find_json()):
            endpoint.mark_failed()
            raise StarlingError("unreachable", f"{endpoint.url} does not lead to node {endpoint.node}")

    def _start_request(self, monitor: Monitor, call: Call, token: str, limit: float) -> Request:
        call.token = token
        request = call.build_request(monitor, token, limit)
        call.sent += 1  # A request that is cancelled may have arrived too.
        monitor.note_sending()
        return request

    def _exchange(self, monitor: Monitor, call: Call, request: Request) -> Steps[Reply | None]:
        """Send one HTTP request, and read its response. Return None if it is late."""
        endpoint = monitor.endpoint
        try:
            response = yield request
        except NetworkError as cause:
            endpoint.mark_failed()
            error = StarlingError("unreachable", f"{endpoint.url}: {cause}", outcome="unknown", retryable=True)
            if not cause.is_sent:
                call.sent -= 1
                error.outcome = "not_applied"
            raise error from cause
        if not response:
            return None
        status, headers, body = response
        self.clock.observe(endpoint.url, headers.get("date", ""), time.monotonic() - monitor.sent)
        if call.session:
            call.session.advance(headers.get(_SESSION, ""))
        return Reply(status, headers, body, call)


class _Tokens:
    """Caches the access token."""

    def __init__(self, source: Token) -> None:
        self._source = source
        self.current = None if callable(source) else (source or "").strip()

    def get(self) -> Steps[str]:
        """Return the token, or "" if there is none."""
        if (token := self.current) is not None:
            return token
        assert callable(self._source)
        try:
            fresh: str = (yield Resolve(self._source())).strip()
        except Exception as cause:
            raise StarlingError("token_unavailable", f"the token function failed: {cause!r}", retryable=True) from cause
        if re.search(r"[^!-~]", fresh):
            raise StarlingError("token_unavailable", "the token function returned no token, but perhaps an error page", retryable=True)
        self.current = fresh
        return fresh

    def discard(self, token: str) -> bool:
        """Forget a token that a node has rejected, and report whether another one can be requested."""
        if callable(self._source) and self.current == token:
            self.current = None
        return callable(self._source)


def back_off(failures: int) -> Sleep:
    """Return the delay after a number of failures. It doubles from 50 ms to 2 s, and jitter shortens it by up to half."""
    return Sleep(min(2, 0.025 * 2 ** min(failures, 10)) * random.uniform(0.5, 1))
