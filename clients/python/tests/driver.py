"""Performs the operations of clients/scenarios/scenarios.txt. The arguments are "sync" or "async", and the default bucket."""

import asyncio
import copy
import json
import re
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple
from datetime import datetime
from typing import Any, NoReturn

from starling_kv import (
    AsyncClient,
    Check,
    Client,
    Delete,
    Deleted,
    DerivedToken,
    Entry,
    Event,
    Get,
    IndexInfo,
    Page,
    Patch,
    Patched,
    Put,
    Sibling,
    StarlingError,
    Value,
    Written,
)

Step = dict[str, Any]


class Interrupt(BaseException):
    """Ends a synchronous call in the way of KeyboardInterrupt."""


def raise_interrupt(*_: object) -> NoReturn:
    raise Interrupt


class Driver:
    def __init__(self, mode: str, bucket: str) -> None:
        self.is_async = mode == "async"
        self.bucket = bucket
        self.loop = asyncio.new_event_loop()
        self.client: Any = None
        self.store: Any = None  # The client, or its current session.
        self.events: Any = None
        self.token = ""  # The current token of a renewable client.
        self.deadline: int | None = None  # The current step's limit in seconds.

    def finish(self, result: Any) -> Any:
        return self.loop.run_until_complete(asyncio.wait_for(result, self.deadline)) if self.is_async else result

    def collect(self, items: Any) -> Any:
        async def collect_async() -> list[Any]:
            return [item async for item in items]

        return self.finish(collect_async()) if self.is_async else list(items)

    def perform_until_deadline(self, op: str, step: Step) -> Step:
        self.deadline = step.pop("deadline", None)
        if self.deadline and not self.is_async:
            signal.alarm(self.deadline)
        try:
            return self.run_lanes(step["lanes"]) if op == "together" else describe(self.perform(op, step))
        except StarlingError as error:
            return describe(error)
        except (Interrupt, TimeoutError):
            return {"error": "canceled"}
        finally:
            signal.alarm(0)

    def run_lanes(self, lanes: list[list[tuple[str, Step]]]) -> Step:
        """Run lists of operations concurrently, as tasks or threads."""
        starter = copy.copy(self)
        starter.is_async = False  # It returns the coroutines of an asynchronous client, instead of running them.

        def call(op: str, step: Step) -> Step:
            try:
                return describe(self.perform(op, step))
            except StarlingError as error:
                return describe(error)

        async def call_async(op: str, step: Step) -> Step:
            try:
                return describe(await starter.perform(op, step))
            except StarlingError as error:
                return describe(error)

        async def run_lane(lane: list[tuple[str, Step]]) -> list[Step]:
            return [await call_async(*each) for each in lane]

        async def run_tasks() -> list[list[Step]]:
            return await asyncio.gather(*map(run_lane, lanes))

        if self.is_async:
            return {"results": self.finish(run_tasks())}
        with ThreadPoolExecutor(len(lanes)) as threads:
            return {"results": list(threads.map(lambda lane: [call(*each) for each in lane], lanes))}

    def perform(self, op: str, step: Step) -> Any:
        if op in ("connect", "jump"):
            skew = step.pop("skew", 0)
            time.time_ns = lambda: int((time.time() + skew) * 1e9)
            if op == "jump":
                return None
            settings: Step = {"discovery": False, **step}
            if settings.pop("renewable", False):
                self.token, settings["token"] = step["token"], lambda: self.token
            self.store = self.client = (AsyncClient if self.is_async else Client)(**settings)
            return None
        bucket, key, options = self.store.bucket(step.get("bucket", self.bucket)), step.get("key"), convert_options(step)
        match op.split("."):
            case ["token"]:
                self.token = step["token"]
                return None
            case ["session"]:
                self.store = self.client.session(**step)
                return None
            case ["session", "token"]:
                return {"session": self.store.token, "advanced": self.store.token > step["token"]}
            case ["derive"]:
                return self.finish(self.client.derive_token(role="write", bucket=bucket.name, **step))
            case ["get" | "delete"]:
                return self.finish(getattr(bucket, op)(key, **options))
            case ["one"]:
                return Entry(step["key"], [self.finish(bucket.get_one(key))])
            case ["bucket", "set"]:
                return self.finish(bucket.set_properties(**{name: step[name] for name in step.keys() - {"bucket"}})).name
            case ["bucket", "get"]:
                info = self.finish(bucket.info())
                return info and {"ttl": 0, "home": False, "max_value": 0, **info.properties}
            case ["bucket", "listed"]:
                return any(info.name == bucket.name for info in self.finish(self.client.buckets()))
            case ["bucket", "delete"]:
                return self.finish(bucket.delete_properties())
            case ["put"]:
                return self.finish(bucket.put(key, convert_value(step), ttl=step.get("ttl"), **options))
            case ["update"]:
                return self.finish(bucket.update(key, self.build_change(bucket, step), ttl=step.get("ttl"), **options))
            case ["expire"]:
                return self.finish(bucket.expire(key, step.get("ttl")))
            case ["expires"]:
                return self.finish(bucket.expires(key))
            case ["keys" | "entries"]:
                return self.collect(getattr(bucket, op)(**options))
            case ["keys" | "entries" as listing, "page"]:
                return self.finish(getattr(bucket, listing + "_page")(**options))
            case ["query"]:
                return self.collect(bucket.query(step["index"], **options))
            case ["query", "page"]:
                return self.finish(bucket.query_page(step["index"], **options))
            case ["patch"]:
                return self.finish(bucket.patch(key, step["patch"], **options))
            case ["deletePrefix", *page]:
                return self.finish((bucket.delete_prefix_page if page else bucket.delete_prefix)(step["prefix"], **options))
            case ["index", "create"]:
                definition = convert_options({"options": {name: step[name] for name in step.keys() - {"bucket", "index"}}})
                return self.finish(bucket.create_index(step["index"], **definition))
            case ["index", "wait" | "drop" as action]:
                return self.finish((bucket.wait_for_index if action == "wait" else bucket.drop_index)(step["index"]))
            case ["index", "list"]:
                return [astuple(index) for index in self.finish(bucket.indexes())]
            case ["batch" | "atomic"]:
                return self.finish(getattr(self.store, op)(convert_request(bucket.name, request) for request in step["requests"]))
            case ["watch"]:
                self.events = bucket.watch(**step)
                return None
            case ["await"]:
                return self.finish(anext(self.events)) if self.is_async else next(self.events)
            case [kind, method]:
                handle = getattr(bucket, kind.replace("zset", "sorted_set"))(key)
                arguments = step.get("items") or [step[name] for name in ("item", "amount", "fields", "scores") if name in step]
                options |= {"ttl": step["ttl"]} if "ttl" in step else {}
                method = method.replace("page", "items_page")
                result = (self.collect if method == "items" else self.finish)(getattr(handle, method)(*arguments, **options))
                return dict(result) if op == "hash.items" else result
        raise ValueError(f"unknown operation {op}")

    def build_change(self, bucket: Any, step: Step) -> Callable[[list[Sibling]], Any]:
        def change(siblings: list[Sibling]) -> str:
            if "rival" in step:
                bucket.put(step["key"], step.pop("rival"), context=None)
            return "+".join([*sort_values(siblings), step["value"]])

        async def change_async(siblings: list[Sibling]) -> str:
            if "rival" in step:
                await bucket.put(step["key"], step.pop("rival"), context=None)
            return change(siblings)

        return change_async if self.is_async else change


def convert_options(step: Step) -> Step:
    options = {re.sub("([A-Z]+)", r"_\1", name).lower(): value for name, value in step.get("options", {}).items()}
    if options.pop("blind", False):
        options["context"] = None
    return options


def convert_value(step: Step) -> Value:
    return Value(step["value"], step.get("type"), meta=step.get("meta", {}))


def convert_request(bucket: str, step: Step) -> object:
    if step["op"] == "put":
        return Put(bucket, step["key"], convert_value(step), **convert_options(step))
    if step["op"] == "patch":
        return Patch(bucket, step["key"], step["patch"], **convert_options(step))
    return {"get": Get, "delete": Delete, "check": Check}[step["op"]](bucket, step["key"], **convert_options(step))


def sort_values(siblings: list[Sibling]) -> list[str]:
    return sorted(s.data.decode(errors="surrogateescape") for s in siblings)


def describe(result: Any) -> Step:
    match getattr(result, "error", None) or result:
        case StarlingError() as e:
            repetition = {"writeId": e.write_id, "sentContext": e.context}
            return {"error": e.code, "message": str(e), "outcome": e.outcome, "attempts": e.attempts, **repetition}
        case Entry(key, siblings, context, etag):
            fields: Step = {"key": key, "values": sort_values(siblings), "context": context, "etag": etag, "meta": {}}
            for sibling in siblings:
                fields["meta"] |= sibling.meta
                fields |= describe(sibling.expires)
            if isinstance(result, Event):
                fields |= {"type": result.type, "cursor": result.cursor, "deleted": result.deleted}
            return fields
        case Patched(data=data, etag=etag):
            return {"document": (data or b"").decode(), "etag": etag}
        case Page() | Deleted() | IndexInfo():
            return dict(vars(result))
        case Written(sibling_count=count, write_id=write_id):
            return {"siblingCount": count, "found": write_id is not None}
        case DerivedToken(token, expires):
            return {"token": token, **describe(expires)}
        case {"session": _}:
            return dict(result)
        case datetime():
            return {"hours": round((result.timestamp() - time.time()) / 3600)}
    return {"result": result}


if __name__ == "__main__":
    driver = Driver(*sys.argv[1:])
    signal.signal(signal.SIGALRM, raise_interrupt)
    for line in sys.stdin.buffer:
        print(json.dumps(driver.perform_until_deadline(*json.loads(line)), default=describe), flush=True)
