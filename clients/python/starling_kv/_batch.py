import copy
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from types import EllipsisType
from typing import Any, ClassVar

from ._clock import Clock
from ._encoding import check_conditions, drop_none, encode_text, format_duration, format_path
from ._errors import Feature, StarlingError, parse_error, report_remainder
from ._options import BatchOptions, Duration, WriteOptions
from ._runners import Steps
from ._transport import Call, Reply, Transport, back_off
from ._values import Entry, MergePatch, Storable, Value, encode_patch, parse_sibling


@dataclass(frozen=True)
class _Request:
    _op: ClassVar[str]
    bucket: str
    key: str

    def _encode(self) -> dict[str, Any]:
        check_conditions(vars(self))
        fields = {name: value for name, value in vars(self).items() if value is not None and value is not ...}
        fields[self._op] = format_path(fields.pop("bucket"), fields.pop("key"))
        return fields


@dataclass(frozen=True, kw_only=True)
class Get(_Request):
    """Reads a key in a batch."""

    _op = "get"
    context: str | None = None


@dataclass(frozen=True, kw_only=True)
class _Conditional(_Request):
    if_match: str | EllipsisType | None = ...  # The default is not None, which check_conditions rejects.
    if_none_match: str | None = None


class Check(_Conditional):
    """Tests a condition in an atomic batch, without changing the key."""

    _op = "check"


@dataclass(frozen=True, kw_only=True)
class _Change(_Conditional):
    context: str | None = None
    overwrite: bool | None = None
    write_id: str | None = None


class Delete(_Change):
    """Deletes a key's values in a batch. It needs context or overwrite, or if_match in a linearizable bucket.

    Without context or if_match, it fails with the code "wrong_kind" if the key has a collection, which a batch cannot delete.
    """

    _op = "delete"


@dataclass(frozen=True)
class Put(_Change):
    """Stores a value in a batch. Unlike Bucket.put, it adds a sibling unless it has context, if_match or overwrite."""

    _op = "put"
    value: Storable
    _: KW_ONLY
    ttl: Duration | None = None

    def _encode(self) -> dict[str, Any]:
        fields, value = super()._encode(), self.value
        if isinstance(value, Value):
            meta = dict(value.meta) or None
            fields |= drop_none({"content_type": value.content_type, "content_encoding": value.content_encoding, "meta": meta})
        fields["value"] = encode_text(value.data if isinstance(value, Value) else value)
        if self.ttl is not None:
            fields["ttl"] = format_duration(self.ttl)
        return fields


@dataclass(frozen=True)
class Patch(_Change):
    """Applies a JSON merge patch in an atomic batch, like Bucket.patch."""

    _op = "patch"
    value: MergePatch
    _: KW_ONLY
    create: bool | None = None

    def _encode(self) -> dict[str, Any]:
        return super()._encode() | {"value": encode_text(encode_patch(self.value))}


@dataclass(frozen=True)
class Result(Entry):
    """The result of one request of a batch. Only reads have siblings. Reading a missing key is not an error."""

    sibling_count: int = 0
    error: StarlingError | None = None
    holds: tuple[str, ...] = ()
    """The types of the collections that a delete has left, such as "set"."""


class _Slot:
    """The state of one request across the rounds of a batch."""

    result: Result

    def __init__(self, request: _Request) -> None:
        self.request = request
        self.fields = request._encode()
        self.is_write = isinstance(request, _Change)
        self._in_doubt = False
        self.has_callers_id = "write_id" in self.fields

    def encode(self, clock: Clock) -> dict[str, Any]:
        """Encode the request. Its write ID is created only now, because the transport first has to learn the cluster's time."""
        if self.needs_id:
            self.fields["write_id"] = clock.create_write_id()
        return self.fields

    @property
    def needs_id(self) -> bool:
        return self.is_write and "write_id" not in self.fields

    def prepare_retry(self) -> bool:
        """Report whether to send the request again. A refused ID is replaced if it is certain that no attempt was applied."""
        error = self.result.error
        if error and error.code == "write_id_expired" and error.outcome == "not_applied" and not self.has_callers_id:
            del self.fields["write_id"]
            return True
        return bool(error and error.retryable)

    def record(self, result: Result, in_doubt: bool, attempts: int) -> None:
        """Record a result. in_doubt says that a failed attempt of the whole round may have been applied."""
        self.result = result
        if error := result.error:
            self._in_doubt |= in_doubt or error.outcome == "unknown"
            error.outcome = None if not self.is_write else "unknown" if self._in_doubt and not error.final else "not_applied"
            error.attempts, error.write_id, error.context = attempts, self.fields.get("write_id"), self.fields.get("context")


def run_batch(transport: Transport, requests: Sequence[_Request], options: BatchOptions) -> Steps[list[Result]]:
    """Send a batch, and then send again those of its requests that may succeed on a retry."""
    pending = slots = [_Slot(request) for request in requests]
    waiting: list[_Slot] = []
    attempts, sent, session_token = 0, 0, None

    def encode_body() -> dict[str, Any]:
        return {"requests": [slot.encode(transport.clock) for slot in pending]}

    while pending and attempts < transport.attempts:
        if attempts:
            yield back_off(attempts)
        call = Call("POST", "batch", options, encode_body, write="body" if any(slot.is_write for slot in pending) else None)
        call.has_new_ids = not any(slot.has_callers_id for slot in pending)
        if not all(slot.needs_id for slot in pending):
            call.sent = sent
        call.session_token = session_token
        try:
            results = _parse_results((yield from transport.send(call)), [slot.request for slot in pending])
        except StarlingError as error:
            if not attempts:
                raise
            # Raising would hide the results of the requests that have succeeded.
            results = [Result(slot.request.key, [], error=copy.copy(error)) for slot in pending]
        attempts, sent, session_token = attempts + call.attempts, max(sent, call.sent), call.session_token
        for slot, result in zip(pending, results, strict=True):
            slot.record(result, call.in_doubt, attempts)
            if result.error:
                transport.learn_from_error(call, result.error)
        waiting += [slot for slot in pending if slot.prepare_retry()]
        # Writes that get new IDs have a round of their own, because the attempt number applies to a whole batch.
        pending = [slot for slot in waiting if slot.needs_id] or waiting
        waiting = [slot for slot in waiting if slot.needs_id != pending[0].needs_id]
    return [slot.result for slot in slots]


def run_atomic(transport: Transport, requests: Sequence[_Request], options: WriteOptions) -> Steps[Sequence[Entry]]:
    if not requests:
        return []
    body = {"atomic": True, "requests": [request._encode() for request in requests]}
    call = Call("POST", "batch", options, body, write=None if all(isinstance(r, Get) for r in requests) else "header")
    call.feature = Feature.BATCH_PATCHES if any(isinstance(request, Patch) for request in requests) else None
    return _parse_results((yield from transport.send(call)), requests)


def _parse_results(reply: Reply, requests: Sequence[_Request]) -> list[Result]:
    answers = reply.json().get("answers", [])
    if len(answers) != len(requests):
        raise reply.reject("does not have a result for each request")
    return list(map(_parse_result, requests, answers, strict=True))


def _parse_result(request: _Request, answer: dict[str, Any]) -> Result:
    siblings = [parse_sibling(value) for value in answer.get("values", ())]
    count, error, holds = 0, None, ()
    if "error" in answer and not (isinstance(request, Get) and answer["status"] == 404):
        error = parse_error(answer["status"], answer["error"], not isinstance(request, Get))
    else:
        count = answer.get("sibling_count", 1 if isinstance(request, Put | Patch) else len(siblings))
        holds = tuple(answer.get("holds", ()))
        if holds and isinstance(request, Delete) and not request.context and request.if_match is ...:
            error = report_remainder(holds)
    return Result(request.key, siblings, answer.get("context"), answer.get("etag"), count, error, holds)
