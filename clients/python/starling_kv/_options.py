"""Keyword arguments of requests. Those that are left out have the defaults of the bucket or the cluster.

Most become query parameters of the same name, so the node rejects a misspelled one.
"""

from datetime import timedelta
from typing import Literal, TypedDict

Quorum = int | Literal["one", "quorum", "all", "each_quorum", "local_quorum"]
Duration = float | timedelta | str
"""A number means seconds. A string has units, as in "250ms", "30m" or "1d12h"."""


class RequestOptions(TypedDict, total=False):
    n: int
    """The replication factor."""
    r: Quorum
    """How many replicas must respond to a read."""
    timeout: Duration
    """The cluster's time limit for one attempt."""


class _ReadOptions(RequestOptions, total=False):
    sloppy: bool
    """Lets fallback nodes replace unreachable replicas."""
    monotonic: bool
    """Guarantees that no later read with the same r returns an older state."""
    exact: bool
    """Requests a linearizable read, which needs a linearizable bucket."""


class GetOptions(_ReadOptions, total=False):
    context: str | None
    """The read reflects at least the writes that this context covers."""


class _DurabilityOptions(RequestOptions, total=False):
    w: Quorum
    """How many replicas must acknowledge the write."""
    sync: bool
    """Whether replicas sync the write to disk before they acknowledge it."""


class WriteOptions(_DurabilityOptions, total=False):
    write_id: str | None
    """The ID of an earlier write that this one repeats. By default, the client generates an ID."""


class ChangeOptions(WriteOptions, total=False):
    ttl: Duration | None
    """Atomically with the change, makes the whole key expire after this time. None keeps its expiry."""


class _ValueOptions(_DurabilityOptions, total=False):
    sloppy: bool
    ttl: Duration
    """The value's time to live, at least one second."""


class _Conditions(TypedDict, total=False):
    if_match: str | None
    """An ETag that the key must have, or "*" for any value.

    An ETag needs a linearizable bucket. With a context, and in update, any bucket accepts it, but concurrent writes can then all succeed.
    """
    if_none_match: str
    """An ETag that the key must not have, or "*" for any value. A put with "*" is exclusive."""


class UpdateOptions(_ValueOptions, _Conditions, total=False):
    keep_ttl: bool
    """Keeps the key's expiry time, or its lack of one, so that ttl applies only to a new key.

    It is the default unless ttl is set. With False and no ttl, the value expires only if its bucket has a TTL.
    """


class _ReplaceOptions(WriteOptions, _Conditions, total=False):
    context: str | None
    """Replaces only the values that this context covers. An explicit None covers none, so a put then adds a sibling."""
    overwrite: bool
    """Replaces the current values without reading them first."""


class PutOptions(_ReplaceOptions, _ValueOptions, total=False):
    exclusive: bool
    """Fails with the code "precondition" if the key has a value. At most one of several concurrent exclusive writes succeeds."""


class DeleteOptions(_ReplaceOptions, total=False):
    sloppy: bool
    items: bool
    """Also deletes the key's collections."""


class PatchOptions(WriteOptions, total=False):
    if_match: str | None
    """An ETag that the key must have."""
    create: bool
    """Creates a key that has no value, instead of failing with the code "not_found"."""


class BatchOptions(_ReadOptions, _DurabilityOptions, total=False):
    pass


class PageOptions(RequestOptions, total=False):
    page_size: int
    """The number of keys or items to fetch per request, up to 1000."""
    limit: int | None
    """The maximum number of keys or items to return."""
    after: str | None
    """The cursor in Page.next. A listing of keys, a set and a hash also take a name."""


class ScoreOptions(PageOptions, total=False):
    min: float | None
    """The lowest score, inclusive."""
    max: float | None
    """The highest score, inclusive."""
    reverse: bool


class ListOptions(PageOptions, total=False):
    prefix: str
    start: str
    """The lowest key, inclusive."""
    end: str
    """The upper bound, exclusive."""
    reverse: bool


class QueryOptions(PageOptions, total=False):
    group: str
    """The key group, without braces. An index that is unique or per group needs it."""
    prefix: str
    """Selects only the keys that begin with it. It does not shorten the search."""
    equals: str | float
    """Selects one indexed value. An int is exact up to 64 bits."""
    start: str | float | None
    """The lowest indexed value, inclusive."""
    end: str | float | None
    """The upper bound, exclusive."""
    reverse: bool
    values: bool
    """With False, the entries have only their keys."""


class PrefixOptions(TypedDict, total=False):
    timeout: Duration
    page_size: int
    """The number of keys to delete per request, up to 1000."""
    after: str | None
    """The cursor in Deleted.next."""
