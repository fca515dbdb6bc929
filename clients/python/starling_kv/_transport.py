"""Retries and failover. Writes are as safe to retry as reads, because all attempts carry the same write ID."""

import contextlib
import copy
import json
import logging
import random
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

import httpx

from ._clock import Clock
from ._confirm import Effects, WriteEffect, classify_answer, classify_failure, needs_confirmation
from ._encoding import decode_name, drop_none, format_path, format_query, is_fragile_path, to_bytes, to_seconds
from ._errors import StarlingError, parse_error
from ._pool import Endpoint, Pool
from ._process import ProcessLock
from ._runners import Emit, Items, Race, Resolve, Send, Sleep, Steps
from ._steering import MAX_SMALL_BODY, Kind, Monitor, Steering, is_conclusive

Token = str | Callable[[], str | Awaitable[str]] | None

CONTEXT = "x-starling-context"
_SESSION = "x-starling-session"
LONG_TIMEOUT = 60  # The time limit for deleting a collection, which may be large.
SHORTFALLS = "quorum_unreached", "timeout"  # The error codes which say that too few replicas have replied.
_DEFAULT_TIMEOUT = 5  # The cluster's time limit for a request that sets none.
_GRACE = 5  # The client waits this much longer than the cluster.
_CONNECT_TIMEOUT = 3
_SECOND_SAMPLE_TIMEOUT = 1
_MAX_RETRY_AFTER = 30
_MIN_UPLOAD_RATE = 8192  # In bytes per second, as on the nodes.
_MAX_UPLOAD_TIME = 120  # The lifetime of a write ID.
_CHUNK_SIZE = 32 * 1024
# These paths lead to no route, unless a proxy resolves dot segments or merges slashes, as nginx does if its proxy_pass has a path.
_PATH_PROBES = "x%2F..%2Flivez", "%2Flivez"
_PATH_CHECK_INTERVAL = 60
_DERIVED_TOKEN_PREFIX = "sd_"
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


@dataclass
class Call:
    """A request, and its state across attempts."""

    method: str
    path: str
    options: Mapping[str, Any]
    """Query parameters, except for those in _HEADER_OPTIONS."""
    body: bytes | dict[str, Any] | Callable[[], dict[str, Any]] | None = None
    headers: Mapping[str, str | None] = field(default_factory=dict)
    write: Literal["header", "body"] | None = None
    """Marks a write, and says where its write IDs are. The transport adds the ID only to the header."""
    has_new_ids: bool = False
    """Promises that the client has generated all write IDs. Only then can the attempts be numbered."""
    allow_missing: bool = False
    """Makes the error not_found an ordinary reply."""
    is_listing: bool = False
    has_fallback: bool = False
    """Says that the caller has another way if the condition fails or too few replicas reply, so that waiting would only delay it."""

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
    def in_doubt(self) -> bool:
        return self.may_be_applied or self.is_overlapping

    @property
    def time_limit(self) -> float:
        return to_seconds(self.options.get("wait") or self.options.get("timeout") or _DEFAULT_TIMEOUT) + _GRACE

    def classify(self) -> Kind | None:
        """Return None for a long poll, whose duration says nothing about the node."""
        is_bulk = self.is_listing or self.path == "batch" or len(self.encode_body()) > MAX_SMALL_BODY
        return None if self.options.get("wait") else Kind(self.is_read, is_bulk)

    def may_leave_early(self) -> bool:
        """Report whether an attempt may be repeated before its time limit. A large upload may simply be slow."""
        return self.is_read or (self.write is not None and len(self.encode_body()) <= MAX_SMALL_BODY)

    def is_long_write(self) -> bool:
        """Deleting a large collection is slow on a healthy node too, and a retry would not count the items that are gone."""
        return not self.is_read and self.time_limit >= LONG_TIMEOUT

    def may_have_condition(self) -> bool:
        """Only the first attempt at such a write can show that a refused retry has left nothing behind."""
        is_batch = self.write is not None and self.path == "batch"
        return is_batch or (not self.has_fallback and any(self.options.get(name) for name in ("if_match", "if_none_match", "exclusive")))

    def falls_back(self, error: StarlingError) -> bool:
        return self.has_fallback and error.code in SHORTFALLS and not self.in_doubt

    def encode_body(self) -> bytes:
        """Return the body. The first call fixes it, with the write IDs in it, for all attempts."""
        body = self.body() if callable(self.body) else self.body
        if isinstance(body, dict):
            body = json.dumps(drop_none(body), ensure_ascii=False, allow_nan=False).encode()
            self.headers = {**self.headers, "content-type": "application/json"}
        self.body = body
        return body or b""

    def drop_refused_id(self, error: StarlingError) -> bool:
        """Drop a generated write ID that the cluster has refused, if it is certain that no attempt was applied."""
        if error.code != "write_id_expired" or self.in_doubt or self.write != "header" or not self.has_new_ids:
            return False
        self.write_id, self.sent = None, 0
        return True

    def record_failure(self, error: StarlingError) -> StarlingError:
        """Record the error of one attempt, and make it describe the whole request."""
        self.may_be_applied |= error.outcome == "unknown"
        error.outcome = None if not self.write else "unknown" if self.in_doubt and not error.final else "not_applied"
        if not error.attempts:  # The last error of a backup is recorded twice: see Transport._race.
            error.message = f"{self.method} /{self.path}: {error.message}"
        error.attempts, error.write_id, error.context = self.attempts, self.write_id, self.options.get("context")
        return error

    def build_request(self, endpoint: Endpoint, token: str, limit: float) -> httpx.Request:
        body = self.encode_body()
        session_token = (self.session_token or self.session.text) if self.session else None
        headers = {"accept": "application/json", _SESSION: session_token, **self.headers}
        headers.update({header: self.options[name] for name, header in _HEADER_OPTIONS.items() if name in self.options})
        if token and endpoint.gets_token:
            headers["authorization"] = f"Bearer {token}"
        if self.write_id:
            headers["x-starling-write-id"] = self.write_id
        if self.write and self.has_new_ids:
            headers["x-starling-attempt"] = str(self.sent + 1)
        query = format_query({name: value for name, value in self.options.items() if name not in _HEADER_OPTIONS})
        if body and self.attempts > 1:  # The first attempt may have timed out while its body was leaving the network's buffers.
            limit += min(_MAX_UPLOAD_TIME, len(body) // _MIN_UPLOAD_RATE)
        request = httpx.Request(
            self.method, f"{endpoint.url}/v1/{self.path}{query}", content=body,
            headers=[_encode_header(name, text) for name, text in drop_none(headers).items()],
            extensions={"timeout": httpx.Timeout(limit, connect=min(limit, _CONNECT_TIMEOUT)).as_dict()},
        )
        request.stream = _ChunkedBody(body)
        return request


class _ChunkedBody(httpx.ByteStream):
    """Makes the time limit follow the progress of an upload. With asyncio, httpx applies it to each chunk as a whole."""

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for body in self:
            for start in range(0, len(body), _CHUNK_SIZE):
                yield body[start : start + _CHUNK_SIZE]


def _encode_header(name: str, text: str) -> tuple[bytes, bytes]:
    value = to_bytes(text)
    if not re.fullmatch(r"[\w!#$%&'*+.^`|~-]+", name, re.ASCII) or re.search(rb"[\x00-\x1f\x7f]", value):
        raise ValueError(f"header {name!r} has characters that HTTP cannot carry: encode them")
    return name.encode(), value.strip()


@dataclass
class Reply:
    status: int
    headers: httpx.Headers
    body: bytes
    call: Call

    @property
    def etag(self) -> str | None:
        """A proxy that compresses a response marks its ETag as weak, and a weak ETag never satisfies If-Match."""
        return self.headers.get("etag", "").removeprefix("W/") or None

    def find_json(self) -> dict[str, Any]:
        """Return the JSON object in the body, or an empty one. The response may come from a proxy instead of a node."""
        with contextlib.suppress(ValueError):
            if isinstance(fields := json.loads(self.body), dict):
                return fields
        return {}

    def json(self, *required: str) -> dict[str, Any]:
        """Return the JSON object in the body. It must have the required fields, which a proxy's own JSON would lack."""
        if not (fields := self.find_json()):
            raise self.reject("is not JSON")
        if not all(name in fields for name in required):
            raise self.reject("lacks the expected fields")
        return fields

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
        return parse_error(self.status, fields, self.call.write is not None)

    def list_effects(self) -> Effects:
        """Return what a successful attempt has done to its writes."""
        if self.call.write != "body":
            return [WriteEffect.APPLIED]
        return [classify_answer(answer) for answer in self.find_json().get("answers", [])]

    def refuses_write(self) -> bool:
        """Report whether a batch has refused a write because of its ID or its condition. The batch as a whole succeeds even then."""
        answers = self.find_json().get("answers", []) if self.call.write == "body" else []
        return any(answer.get("error", {}).get("code") in ("write_id_expired", "precondition") for answer in answers)


class Transport:
    def __init__(self, pool: Pool, token: Token, attempts: int, discovery: bool, steering: Steering, can_race: bool) -> None:
        if attempts < 1:
            raise ValueError("attempts must be at least 1")
        self.attempts = attempts
        self.clock = Clock()
        self._pool = pool
        self._tokens = _Tokens(token)
        self._discovery = discovery
        self._steering = steering
        self._can_race = can_race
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
        return (yield from self._send_attempts(call))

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
        if reply.status != 404 and CONTEXT not in reply.headers and "x-starling-checksum" not in reply.headers:
            raise reply.reject("lacks Starling's headers")
        return reply

    def fetch_json(self, call: Call, *required: str) -> Steps[dict[str, Any]]:
        return (yield from self.send(call)).json(*required)

    def fetch_pages[T](
        self, path: str, required: str, options: Mapping[str, Any], parse: Callable[[dict[str, Any]], Iterable[T]]
    ) -> Items[T]:
        """Emit the items of a listing. Each page must have the required field, and may be empty without being the last."""
        query = dict(options)
        if "limit" in query:
            raise TypeError("there is no option limit: use itertools.islice or break, and page_size for the size of a request")
        query["limit"] = query.pop("page_size", None)
        if query.pop("reverse", False):
            query["order"] = "desc"
        while True:
            page = yield from self.fetch_json(Call("GET", path, query, is_listing=True), required)
            after = decode_name(page.get("next", ""))
            if after and after == query.get("after"):
                raise StarlingError("bad_response", "the listing does not advance: check that proxies pass on the query")
            for item in parse(page):
                yield Emit(item)
            if not after:
                return
            query["after"] = after

    def _attempt(self, call: Call) -> Steps[Reply]:
        token = yield from self._tokens.get()
        yield from self._steering.start_probes()
        endpoint = yield from self._choose_endpoint(call, token)
        if (delay := max(endpoint.busy_until, call.retry_at.get(endpoint, 0)) - time.monotonic()) > 0:
            yield Sleep(delay)
        if is_fragile_path(call.path) and endpoint.keeps_paths_until < time.monotonic():
            yield from self._check_paths(endpoint, call)
        if call.write and not call.sent and not call.options.get("write_id"):
            yield from self._calibrate_clock(endpoint, call)
        if call.write == "header" and not call.write_id:
            call.write_id = call.options.get("write_id") or self.clock.create_write_id()
            call.has_new_ids = not call.options.get("write_id")
        monitor, limit = self._steering.monitor(endpoint, call.classify()), call.time_limit
        if monitor.latency and self._pool.has_choice() and call.attempts < self.attempts and call.may_leave_early():
            if self._can_race:
                return (yield from self._race(monitor, call, self._deliver_tracked(monitor, call, token, limit)))
            if not call.is_long_write() and not call.may_have_condition():
                limit = self._steering.shorten_limit(monitor, call.tried, limit)
        return (yield from self._deliver_tracked(monitor, call, token, limit))

    def _race(self, monitor: Monitor, call: Call, attempt: Steps[Reply]) -> Steps[Reply]:
        """Run an attempt, and start the remaining ones beside it if its node stays silent. The write IDs must be fixed by now."""
        sent = call.sent + 1  # The pending attempt counts as sent, even if it later fails to connect.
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
            may_hedge = call.is_read and call.attempts == 1 and call.options.get("hedge") != "off"
            yield from self._steering.await_silence(monitor, call.tried, may_hedge, call.is_long_write())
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
            yield from self._deliver_tracked(self._steering.monitor(endpoint, call.classify()), call, call.token, call.time_limit)

    def _deliver_tracked(self, monitor: Monitor, call: Call, token: str, limit: float) -> Steps[Reply]:
        """Deliver an attempt, and record its effects in call.retries if that is set."""
        if call.retries is None:
            return (yield from self._deliver(monitor, call, token, limit))
        effects: Effects = []
        call.retries.append(effects)
        try:
            reply = yield from self._deliver(monitor, call, token, limit)
        except StarlingError as error:
            effects.append(classify_failure(error))
            raise
        effects += reply.list_effects()
        return reply

    def _deliver(self, monitor: Monitor, call: Call, token: str, limit: float) -> Steps[Reply]:
        """Send an attempt to the monitor's endpoint, and raise the error in its response."""
        endpoint = monitor.endpoint
        while True:
            reply = yield from self._exchange(monitor, call, token, limit)
            error = reply.find_error()
            if error and error.code == "not_ready":
                endpoint.mark_failed()
            else:
                endpoint.mark_responded()
            if not error or (call.allow_missing and error.code == "not_found"):
                return reply
            if (retry_after := reply.headers.get("retry-after", "")).isdecimal():
                call.retry_at[endpoint] = time.monotonic() + min(int(retry_after), _MAX_RETRY_AFTER)
                if error.code in ("overloaded", "not_ready"):  # Other errors may concern only this key or token.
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
            return (yield from self._exchange(monitor, auxiliary, token, limit))
        except StarlingError as failure:
            failure.outcome = "not_applied"
            raise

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

    def _choose_endpoint(self, call: Call, token: str) -> Steps[Endpoint]:
        discover = self._discovery and not token.startswith(_DERIVED_TOKEN_PREFIX)
        for spare in self._pool.list_spares(call.tried) if discover else []:
            with contextlib.suppress(StarlingError):
                yield from self._check_roster(spare, call, token)
                call.tried.append(spare)
                return spare
        endpoint = self._pool.pick(call.tried)
        call.tried.append(endpoint)
        if endpoint.failures:
            endpoint.start_penalty()  # This request tests whether the endpoint has recovered. Keep the others away meanwhile.
        if discover:
            yield from self._check_roster(endpoint, call, token)
        return endpoint

    def _check_roster(self, endpoint: Endpoint, call: Call, token: str) -> Steps[None]:
        """Fetch the member list from an endpoint if that is due. Raise an error if the endpoint must not be used."""
        if not self._pool.claim_roster(endpoint):
            return
        roster = Call("GET", "cluster", {}, headers={"prefer": "return=minimal"})
        try:
            reply = yield from self._send_auxiliary(endpoint, call, roster, token, _CONNECT_TIMEOUT)
        except StarlingError:
            self._pool.expire_roster()
            raise
        # An expired token would otherwise keep the client from verifying any spare.
        if reply.status == 401 and endpoint.gets_token and self._tokens.discard(token):
            self._pool.expire_roster()
        if not self._pool.accept_roster(endpoint, reply.find_json()):
            endpoint.mark_failed()
            raise StarlingError("unreachable", f"{endpoint.url} does not lead to node {endpoint.node}")

    def _exchange(self, monitor: Monitor, call: Call, token: str, limit: float) -> Steps[Reply]:
        """Send one HTTP request, and read its response."""
        endpoint, call.token = monitor.endpoint, token
        request = call.build_request(endpoint, token, limit)
        call.sent += 1  # A request that is cancelled may have arrived too.
        monitor.note_sending()
        try:
            response, body = yield Send(request, monitor.note_progress)
        except httpx.TransportError as cause:
            endpoint.mark_failed()
            error = StarlingError("unreachable", f"{endpoint.url}: {cause!r}", outcome="unknown", retryable=True)
            if isinstance(cause, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout):
                call.sent -= 1
                error.outcome = "not_applied"
            raise error from cause
        self.clock.observe(endpoint.url, response.headers.get("date", ""), time.monotonic() - monitor.sent)
        if call.session:
            call.session.advance(response.headers.get(_SESSION, ""))
        return Reply(response.status_code, response.headers, body, call)


class _Tokens:
    """Caches the access token."""

    def __init__(self, source: Token) -> None:
        self._source = source
        self._current: str | None = None

    def get(self) -> Steps[str]:
        """Return the token, or "" if there is none."""
        if not callable(self._source):
            return (self._source or "").strip()
        if (token := self._current) is not None:
            return token
        try:
            fresh: str = (yield Resolve(self._source())).strip()
        except Exception as cause:
            raise StarlingError("token_unavailable", f"the token function failed: {cause!r}", retryable=True) from cause
        if re.search(r"[^!-~]", fresh):
            raise StarlingError("token_unavailable", "the token function returned no token, but perhaps an error page", retryable=True)
        self._current = fresh
        return fresh

    def discard(self, token: str) -> bool:
        """Forget a token that a node has rejected, and report whether another one can be requested."""
        if self._current == token:
            self._current = None
        return callable(self._source)


def back_off(failures: int) -> Sleep:
    """Return the delay after a number of failures. It doubles from 50 ms to 2 s, and jitter shortens it by up to half."""
    return Sleep(min(2, 0.025 * 2 ** min(failures, 10)) * random.uniform(0.5, 1))
