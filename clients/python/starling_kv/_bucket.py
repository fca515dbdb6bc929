import math
import time
from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from typing import Any, Unpack

from ._datatypes import Counter, Hash, Set, SortedSet
from ._encoding import check_conditions, decode_name, format_duration, format_path, parse_time, to_bytes, to_seconds
from ._errors import Feature, StarlingError, report_remainder
from ._feed import Watcher
from ._handles import Handle, Runner, iteration, operation
from ._indexes import IndexInfo, IndexType, check_query, parse_index
from ._options import (
    DeleteOptions,
    Duration,
    GetOptions,
    ListOptions,
    PatchOptions,
    PrefixOptions,
    PutOptions,
    QueryOptions,
    RequestOptions,
    UpdateOptions,
    WriteOptions,
)
from ._paging import Listing, Page
from ._properties import BucketInfo, Properties, encode_properties, parse_bucket
from ._runners import Items, Resolve, Steps
from ._transport import CONTEXT, LONG_TIMEOUT, SHORTFALLS, Call, Reply, Transport, back_off
from ._values import (
    Deleted,
    Entry,
    Event,
    MergePatch,
    Patched,
    Sibling,
    Storable,
    Value,
    Written,
    encode_patch,
    expand_value,
    format_expiry,
    format_value_headers,
    parse_entry,
    parse_read,
)

_MAX_UPDATE_ROUNDS = 16
_ALL_VALUES = "*"  # The context in the error of a delete that had none. A repetition with None would delete nothing.


class BaseBucket[R: Runner](Handle[R]):
    """A namespace of keys. It does not have to be created first."""

    def __init__(self, runner: R, transport: Transport, name: str) -> None:
        super().__init__(runner, transport)
        self.name = name

    @operation
    def get(self, key: str, **options: Unpack[GetOptions]) -> Steps[Entry]:
        """Read a key. The entry has no siblings if the key has no value, and several after concurrent writes."""
        return parse_read(key, (yield from self._read(key, options)))

    @operation
    def get_one(self, key: str, **options: Unpack[GetOptions]) -> Steps[Sibling]:
        """Read a key's only value. This fails with the code "not_found" if there is none, and with "siblings" if there are several."""
        reply = yield from self._read(key, options)
        siblings = parse_read(key, reply).siblings
        if len(siblings) == 1:
            return siblings[0]
        message = f"concurrent writes left {len(siblings)} values: use get to read all, or update to merge them"
        raise reply.call.record_failure(reply.find_error() or StarlingError("siblings", message, reply.status))

    @operation
    def put(self, key: str, value: Storable, **options: Unpack[PutOptions]) -> Steps[Written]:
        """Store a value.

        Without a context, this reads the key and replaces every value that it finds, including values that the caller has
        never seen. To change a value based on its content, use update.
        """
        value = expand_value(value)
        is_exclusive = options.get("exclusive") or options.get("if_none_match") == "*"
        if not ("context" in options or options.get("overwrite") or is_exclusive or _has_etag(options)):
            options["context"] = (yield from self._read_before_write(key, options, "*")).headers.get(CONTEXT)
        return (yield from self._write(key, value, options))

    @operation
    def delete(self, key: str, **options: Unpack[DeleteOptions]) -> Steps[Written]:
        """Delete the values that the context covers. Without one, delete all values, which is atomic in a linearizable bucket.

        Only items=True also deletes the key's collections. If one remains, this fails with the code "wrong_kind", although the values
        are gone. A delete with context or if_match is meant only for values, and just reports collections in its result.
        """
        if options.get("context") == _ALL_VALUES:
            del options["context"]
        done = yield from self._delete(key, options)
        if done.holds and not ("context" in options or "if_match" in options):
            raise report_remainder(done.holds, done.write_id, _ALL_VALUES)
        return done

    def _delete(self, key: str, options: DeleteOptions) -> Steps[Written]:
        if options.get("items"):
            options.setdefault("timeout", LONG_TIMEOUT)
        elif not ("context" in options or options.get("overwrite")):
            try:
                return (yield from self._delete_all(key, {**options, "overwrite": True}))
            except StarlingError as error:
                error.context = _ALL_VALUES
                raise
        return (yield from self._write(key, None, options))

    @operation
    def update(
        self, key: str, change: Callable[[list[Sibling]], Storable | Awaitable[Storable]], **options: Unpack[UpdateOptions]
    ) -> Steps[Written]:
        """Read a key, and replace its siblings with the result of change. If another client wrote in between, start again.

        Unless the bucket is linearizable, concurrent updates can still leave siblings, which the next call of change should merge.
        The new value has only the content type and metadata that change returns. It keeps the key's expiry, unless ttl is set.
        With if_match="*", it fails instead of creating a key.
        """
        check_conditions(options)
        if_match, if_none_match = options.pop("if_match", None), options.pop("if_none_match", None)
        keep_ttl, rounds = options.pop("keep_ttl", options.get("ttl") is None), 0
        while True:
            rounds += 1
            entry = parse_read(key, (yield from self._read_before_write(key, options)))
            if (if_match and not _matches(entry, if_match)) or _matches(entry, if_none_match):
                raise StarlingError("precondition", "the key does not satisfy if_match or if_none_match", 412, "not_applied")
            value = expand_value((yield Resolve(change(list(entry.siblings)))))
            # An exclusive write is not possible in every bucket, so only the caller's own condition asks for one.
            create = {"if_none_match": "*", "exclusive": None if if_none_match == "*" else False}
            condition = {"if_match": entry.etag} if entry.siblings else create
            expiry = {"ttl": None, "expires": format_expiry(entry.siblings)} if keep_ttl and entry.siblings else {}
            try:
                return (yield from self._write(key, value, {**options, **condition, **expiry, "context": entry.context}))
            except StarlingError as error:
                # After an unknown outcome, another round could apply the change twice.
                if error.code != "precondition" or error.outcome != "not_applied" or rounds == _MAX_UPDATE_ROUNDS:
                    raise
            yield back_off(rounds)

    @operation
    def patch(self, key: str, patch: MergePatch, **options: Unpack[PatchOptions]) -> Steps[Patched]:
        """Atomically apply a JSON merge patch (RFC 7396) to a document in a linearizable bucket.

        Each field of the patch replaces that of the document, objects are merged, and None removes a field. The key keeps its expiry
        and its metadata.
        """
        check_conditions(options)
        headers = {"content-type": "application/merge-patch+json"}
        call = Call("PATCH", format_path("kv", self.name, key), options, encode_patch(patch), headers, "header", feature=Feature.PATCHES)
        reply = yield from self._transport.send(call)
        if reply.status != 204:
            reply.check_origin()
        return Patched(reply.headers.get(CONTEXT), reply.etag, 1, call.write_id, data=reply.body if reply.status == 200 else None)

    @operation
    def delete_prefix(self, prefix: str, **options: Unpack[PrefixOptions]) -> Steps[int]:
        """Delete all keys that start with prefix, with their collections, and return their number.

        This is not atomic, so a key that is written meanwhile may stay. After an error, some keys may be gone: call it again.
        """
        count = 0
        while True:
            try:
                page = yield from self._delete_page(prefix, options)
            except StarlingError as error:
                error.outcome = "unknown" if count else error.outcome
                raise
            count, options["after"] = count + page.count, page.next
            if not page.next:
                return count

    @operation
    def delete_prefix_page(self, prefix: str, **options: Unpack[PrefixOptions]) -> Steps[Deleted]:
        """Send one request of delete_prefix."""
        return self._delete_page(prefix, options)

    def _delete_page(self, prefix: str, options: Mapping[str, Any]) -> Steps[Deleted]:
        if not prefix:
            raise ValueError("the prefix is empty, which would delete the whole bucket")
        if "limit" in options:
            raise TypeError("there is no option limit: use page_size for the size of a request")
        query = {"timeout": LONG_TIMEOUT, **options, "prefix": prefix}
        query["limit"] = query.pop("page_size", None)
        call = Call("DELETE", format_path("kv", self.name), query, is_listing=True, feature=Feature.PREFIX_DELETES)
        fields = yield from self._transport.fetch_json(call, "deleted")
        return Deleted(fields["deleted"], decode_name(fields.get("next", "")) or None)

    @iteration
    def keys(self, **options: Unpack[ListOptions]) -> Items[str]:
        """List keys in bytewise order. Pages are fetched as the loop proceeds, so the result is not a snapshot."""
        return self._list(options, _parse_keys).iterate()

    @operation
    def keys_page(self, **options: Unpack[ListOptions]) -> Steps[Page[str]]:
        """Return one page of keys."""
        return self._list(options, _parse_keys).fetch_page()

    @iteration
    def entries(self, **options: Unpack[ListOptions]) -> Items[Entry]:
        """List keys with their values."""
        return self._list({**options, "include": "values"}, _parse_entries).iterate()

    @operation
    def entries_page(self, **options: Unpack[ListOptions]) -> Steps[Page[Entry]]:
        """Return one page of entries."""
        return self._list({**options, "include": "values"}, _parse_entries).fetch_page()

    @iteration
    def query(self, index: str, **options: Unpack[QueryOptions]) -> Items[Entry]:
        """List the entries that an index selects, ordered by the indexed value and then by key.

        The result is not a snapshot: a key whose indexed value changes meanwhile can be missed, or appear twice.
        """
        return self._query(index, options).iterate()

    @operation
    def query_page(self, index: str, **options: Unpack[QueryOptions]) -> Steps[Page[Entry]]:
        """Return one page of query."""
        return self._query(index, options).fetch_page()

    def _query(self, index: str, options: QueryOptions) -> Listing[Entry]:
        check_query(index, options)
        include = "values" if options.pop("values", True) else None
        return self._list({"index": index, **options, "include": include}, _parse_entries, Feature.QUERIES)

    def _list[T](
        self, options: Mapping[str, Any], parse: Callable[[dict[str, Any]], list[T]], feature: Feature | None = None
    ) -> Listing[T]:
        return Listing(self._transport, format_path("kv", self.name), "keys", options, parse, feature)

    @operation
    def create_index(
        self, name: str, json: str, *, type: IndexType = "string", per_group: bool = False, unique: bool = False,
        timeout: Duration | None = None,
    ) -> Steps[None]:
        """Index the field at a JSON pointer, such as "/email". The cluster builds the index in the background: see wait_for_index.

        This succeeds if the index exists with the same definition. With per_group, each key group has its own index. With unique,
        which implies per_group, a write fails with the code "taken" if another key of its group has the same value.

        For a unique index, this waits until the build is done, and fails with "taken" if there are duplicates. Once the timeout
        has passed, it gives up with "not_ready", and the build continues.
        """
        definition = {"json": json, "type": type, "per_group": per_group or None, "unique": unique or None}
        deadline = _compute_deadline(timeout)
        while True:
            try:
                return (yield from self._change_index("PUT", name, definition))
            except StarlingError as error:
                if not unique or error.code != "not_ready" or time.monotonic() >= deadline:
                    raise
            yield back_off(self._transport.attempts)

    @operation
    def drop_index(self, name: str) -> Steps[None]:
        """Delete an index. The documents stay."""
        return self._change_index("DELETE", name)

    def _change_index(self, method: str, name: str, definition: dict[str, Any] | None = None) -> Steps[None]:
        call = Call(method, format_path("buckets", self.name, "indexes", name), {}, definition, feature=Feature.INDEXES)
        yield from self._transport.fetch_json(call, "name")

    @operation
    def indexes(self) -> Steps[list[IndexInfo]]:
        """List the bucket's indexes."""
        return self._fetch_indexes()

    @operation
    def wait_for_index(self, name: str, *, timeout: Duration | None = None) -> Steps[IndexInfo]:
        """Return when an index is ready. This fails with the code "not_found" if it does not exist, or "timeout".

        If the token may create indexes, this also finishes the creation of a unique one, and fails with "taken" if there are duplicates.
        """
        deadline, rounds = _compute_deadline(timeout), 0
        while True:
            index = next((index for index in (yield from self._fetch_indexes()) if index.name == name), None)
            if not index:
                raise StarlingError("not_found", f"the bucket has no index {name!r}")
            if index.ready:
                return index
            if time.monotonic() >= deadline:
                state = f"only {index.progress:.0%} built"
                if index.unique and index.progress == 1:
                    state = "built, but may have duplicates: create it again with the role admin to find out"
                raise StarlingError("timeout", f"the index {name!r} is {state}", retryable=True)
            if index.unique and index.progress == 1:  # only a request to create the index reports its duplicates
                try:
                    yield from self._change_index("PUT", name, {"json": index.json, "type": index.type, "unique": True})
                except StarlingError as error:
                    if error.code not in ("not_ready", "lacks_role"):
                        raise
            yield back_off(rounds := rounds + 1)

    def _fetch_indexes(self) -> Steps[list[IndexInfo]]:
        call = Call("GET", format_path("buckets", self.name, "indexes"), {}, feature=Feature.INDEXES)
        return list(map(parse_index, (yield from self._transport.fetch_json(call, "indexes"))["indexes"]))

    @iteration
    def watch(self, *, prefix: str | None = None, cursor: str | None = None, from_now: bool = False) -> Items[Event]:
        """Yield the existing keys, then a "synced" event, and then each change. The watch fails over, and outlasts outages.

        A cursor resumes an earlier watch of the same bucket and prefix. Without one, from_now skips the existing keys.
        """
        return Watcher(self._transport, self.name, prefix, cursor or "", from_now).run()

    @operation
    def expire(self, key: str, ttl: Duration | None, **options: Unpack[WriteOptions]) -> Steps[datetime | None]:
        """Set the time to live of a key and its collections, or remove it with None. Return the expiry time."""
        call = Call("POST", format_path("expire", self.name, key), options, {"ttl": format_duration(ttl) or "never"}, write="header")
        return parse_time((yield from self._transport.fetch_json(call, "expires"))["expires"])

    @operation
    def expires(self, key: str, **options: Unpack[RequestOptions]) -> Steps[datetime | None]:
        """Return a key's expiry time, if it has one. This fails with the code "not_found" if the key does not exist."""
        call = Call("GET", format_path("expire", self.name, key), options)
        return parse_time((yield from self._transport.fetch_json(call, "expires"))["expires"])

    @operation
    def info(self) -> Steps[BucketInfo | None]:
        """Return the bucket's properties and their state, or None if it uses the cluster's defaults."""
        reply = yield from self._transport.send(Call("GET", format_path("buckets", self.name), {}, allow_missing=True))
        return None if reply.status == 404 else parse_bucket(reply.json("bucket"))

    @operation
    def set_properties(self, **properties: Unpack[Properties]) -> Steps[BucketInfo]:
        """Replace all properties. Those that are left out return to their defaults, except for policy and home."""
        call = Call("PUT", format_path("buckets", self.name), {}, encode_properties(properties))
        return parse_bucket((yield from self._transport.fetch_json(call, "bucket")))

    @operation
    def delete_properties(self, *, keep_keys: bool = False) -> Steps[None]:
        """Delete the properties, if any. This fails if the bucket has keys, unless keep_keys is set."""
        call = Call("DELETE", format_path("buckets", self.name), {"keep_keys": keep_keys or None}, allow_missing=True)
        reply = yield from self._transport.send(call)
        reply.json("code" if reply.status == 404 else "deleted")

    def counter(self, key: str) -> Counter[R]:
        return Counter(self._runner, self._transport, format_path("counter", self.name, key))

    def set(self, key: str) -> Set[R]:
        return Set(self._runner, self._transport, format_path("set", self.name, key))

    def hash(self, key: str) -> Hash[R]:
        return Hash(self._runner, self._transport, format_path("hash", self.name, key))

    def sorted_set(self, key: str) -> SortedSet[R]:
        return SortedSet(self._runner, self._transport, format_path("zset", self.name, key))

    def _read(self, key: str, options: Mapping[str, Any]) -> Steps[Reply]:
        return self._transport.fetch_key(self.name, key, options)

    def _read_before_write(self, key: str, options: Mapping[str, Any], if_none_match: str | None = None, **extra: str) -> Steps[Reply]:
        """With if_none_match="*", the response has no body. Unlike with HEAD, errors still have theirs."""
        read = {name: options[name] for name in ("n", "r", "sloppy", "timeout") if name in options}
        if options.get("w") == "local_quorum":
            read.setdefault("r", "local_quorum")  # A write that needs only its own zone must not wait for a read of the others.
        try:
            return (yield from self._read(key, {**read, **extra, "if_none_match": if_none_match}))
        except StarlingError as error:
            error.outcome = "not_applied"
            raise

    def _delete_all(self, key: str, options: Mapping[str, Any]) -> Steps[Written]:
        """Send an overwrite. If a read precedes it, its context alone would spare a value that was written in between."""
        # A node checks a condition on a majority, whatever r says. Below a majority, only a context is sure to remove what a read can see.
        reads_first = any(options.get(name) for name in ("r", "sloppy", "if_none_match")) or options.get("w") not in (None, "quorum", "all")
        if _has_etag(options) or (not reads_first and "if_match" in options):
            return (yield from self._write(key, None, options))
        if not reads_first and (done := (yield from self._delete_existing(key, options))):
            return done
        strict = {} if "if_match" in options else {"prefer": "handling=strict"}  # A key with only collections is not a missing one.
        reply = yield from self._read_before_write(key, options, "*", **strict)
        context = reply.headers.get(CONTEXT)
        if reply.status != 404 or "if_match" in options:
            return (yield from self._write(key, None, {**options, "context": context}))
        # Only the cluster knows whether an earlier call with this ID has emptied the key.
        if reads_first and options.get("write_id") and (done := (yield from self._delete_existing(key, options))):
            return done
        return Written(context, None, 0, None)

    def _delete_existing(self, key: str, options: Mapping[str, Any]) -> Steps[Written | None]:
        """Delete the values in one request. Return None if there are none, or without a majority, which the bucket may not need.

        The condition keeps a key without a value unchanged, with its expiry. A node recognizes an applied write before it checks that.
        """
        try:
            return (yield from self._write(key, None, {**options, "if_match": "*"}, has_fallback=True))
        except StarlingError as error:
            if error.outcome == "not_applied" and error.code in ("precondition", *SHORTFALLS):
                return None
            if error.code != "precondition":
                raise
            write_id = error.write_id
        # A refusal records no write ID, so an attempt that is still on its way could remove the key's next value.
        # An unconditional delete under the same ID prevents that.
        try:
            return (yield from self._write(key, None, {**options, "write_id": write_id}))
        except StarlingError as error:
            if (error.code, error.outcome) == ("precondition", "not_applied"):
                return None
            error.outcome = "unknown"
            raise

    def _write(self, key: str, value: Value | None, options: Mapping[str, Any], has_fallback: bool = False) -> Steps[Written]:
        """Store a value, or delete if it is None."""
        check_conditions(options)
        call = Call("DELETE", format_path("kv", self.name, key), options, write="header", has_fallback=has_fallback)
        if value:
            call.method, call.body, call.headers = "PUT", to_bytes(value.data), format_value_headers(value)
        reply = yield from self._transport.send(call)
        if reply.status != 204:  # A misconfigured proxy may respond with 200 to everything.
            raise reply.reject(f"has status {reply.status} instead of 204")
        count = int(reply.headers.get("x-starling-siblings", 1 if value else 0))
        holds = tuple(kinds.replace(",", " ").split()) if (kinds := reply.headers.get("x-starling-holds")) else ()
        return Written(reply.headers.get(CONTEXT), reply.etag, count, call.write_id, holds)


def _compute_deadline(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + to_seconds(timeout)


def _parse_keys(page: dict[str, Any]) -> list[str]:
    return list(map(decode_name, page["keys"]))


def _parse_entries(page: dict[str, Any]) -> list[Entry]:
    if "entries" not in page:
        return [Entry(key, []) for key in _parse_keys(page)]
    return [parse_entry(decode_name(entry["key"]), entry) for entry in page["entries"]]


def _has_etag(options: Mapping[str, Any]) -> bool:
    """A compare-and-swap must get no context, or the cluster would accept it in buckets where several can succeed."""
    return options.get("if_match") not in (None, "*")


def _matches(entry: Entry, tags: str | None) -> bool:
    """Report whether the key has a value, and tags is "*" or lists its ETag."""
    return bool(entry.siblings and tags and (tags == "*" or (entry.etag and entry.etag in tags)))
