from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Literal

Outcome = Literal["not_applied", "unknown"]


@dataclass(eq=False)
class StarlingError(Exception):
    """A request that has failed after all its attempts."""

    code: str
    """The server's error code, or one of "unreachable", "token_unavailable", "bad_response" and "siblings"."""
    message: str
    status: int | None = None
    """The HTTP status of the last attempt, if it got a response."""
    outcome: Outcome | None = None
    """For a write, "unknown" if any of its attempts may have been applied. Reads have no outcome."""
    write_id: str | None = None
    """Pass this ID as write_id to repeat the write safely, for up to two minutes."""
    context: str | None = None
    """The causal context that the write was sent with, or "*" for a delete of all values. A repetition must send the same one."""
    requests: list[int] = field(default_factory=list)
    """The indexes of the requests that made an atomic batch fail."""
    attempts: int = 0
    retryable: bool = False
    """Whether the same request may succeed later."""
    final: bool = False
    """Whether the cluster has stored the refusal, so that no attempt with this write ID takes effect."""

    def __post_init__(self) -> None:
        self.args = (self.code, self.message)  # Pickling needs these, as when a worker process reports the error.

    def __str__(self) -> str:
        return f"{self.code}: {self.message}" + (f"; outcome {self.outcome}" if self.outcome else "")


class Feature(Enum):
    """Something that nodes of release 0.8 lack, with a part of their refusal, which blames the request instead."""

    INDEXES = "indexes", "a bucket name cannot contain a slash"
    QUERIES = "indexes", "this route accepts prefix, after, start, end, order, include, limit, siblings, any_n, n,"
    PATCHES = "patches", "this path does not support the method"
    BATCH_PATCHES = "patches", '; a request has "get", "put", "delete" or "check",'
    PREFIX_DELETES = "deletes by prefix", "missing key"

    def explain_refusal(self, message: str) -> str:
        name, refusal = self.value
        return f"the node does not support {name}: upgrade the cluster to release 0.9" if refusal in message else message


def parse_error(status: int, body: dict[str, Any], is_write: bool) -> StarlingError:
    """Convert an error response to the error of one attempt."""
    error = StarlingError(body["code"], body["message"], status, requests=body.get("requests", []), final=body.get("final", False))
    if is_write:
        error.outcome = body.get("outcome", "unknown" if status >= 500 else "not_applied")
    error.retryable = status in (429, 502, 503, 504) or (status >= 500 and error.outcome != "not_applied")
    return error


def report_remainder(holds: Sequence[str], write_id: str | None = None, context: str | None = None) -> StarlingError:
    """Return the error for a delete that has removed a key's values, but has left these types of collections."""
    message = f"the key has no value now, but it still has a {' and a '.join(holds)}: to delete the whole key, call delete with items=True"
    return StarlingError("wrong_kind", message, outcome="unknown", write_id=write_id, context=context, attempts=1)
