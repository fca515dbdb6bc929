"""Sends load through a Python client: load.py thread|asyncio starling|nats|redis ENDPOINT...

README.md describes the jobs on standard input, and the results.
"""

import asyncio
import json
import os
import random
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import starling_kv

BUCKET = "bench"
VALUE_BYTES = 100

# Each job continues with the key after the previous job's last one.
key_numbers = count()


@dataclass
class Job:
    """One line of the input, and its progress."""

    callers: int
    keys: int
    seconds: float
    requests: int = sys.maxsize
    reads: float = 0
    overwrite: bool = False

    def __post_init__(self) -> None:
        self.done, self.error = 0, ""
        self.began, self.cpu_before = time.monotonic(), time.process_time()

    def take_calls(self) -> Iterator[tuple[bool, str, bytes]]:
        """Yield whether to read, the key and its value, until the job ends. Each caller has its own iterator."""
        end = self.began + self.seconds
        while self.done < self.requests and not self.error and time.monotonic() < end:
            self.done += 1
            key = f"k{next(key_numbers) % self.keys}"
            yield random.random() * 100 < self.reads, key, key.encode().ljust(VALUE_BYTES, b".")

    @contextmanager
    def record_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - each library has its own errors, and the result reports them all
            self.error = self.error or repr(error)

    def print_result(self) -> None:
        rate, cpu = self.done / (time.monotonic() - self.began), time.process_time() - self.cpu_before
        print(json.dumps({"done": self.done, "rate": rate, "cpu": cpu, "error": self.error}), flush=True)


@dataclass
class Store[Read, Written]:
    """The calls of one client. Only Starling has an overwrite that differs from its put."""

    get: Callable[[str], Read]
    put: Callable[[str, bytes], Written]
    overwrite: Callable[[str, bytes], Written]


type SyncStore = Store[bytes | None, object]
type AsyncStore = Store[Awaitable[bytes | None], Awaitable[object]]


def read_credentials() -> dict[str, Any]:
    """Return the options for TLS and a token, if the environment has them."""
    if token := os.environ.get("STARLING_TOKEN"):
        return {"token": token, "tls": ssl.create_default_context(cafile=os.environ["STARLING_CA"])}
    return {}


def find_value(entry: starling_kv.Entry) -> bytes | None:
    return entry.siblings[0].data if entry.siblings else None


def check_value(key: str, found: bytes | None, expected: bytes) -> None:
    if found != expected:
        raise ValueError(f"the key {key} has the wrong value {found!r}")


@contextmanager
def open_sync_store(name: str, endpoints: list[str]) -> Iterator[SyncStore]:
    match name:
        case "starling":
            with starling_kv.Client(endpoints, **read_credentials()) as client:
                bucket = client.bucket(BUCKET)
                yield Store(lambda key: find_value(bucket.get(key)), bucket.put, lambda k, v: bucket.put(k, v, overwrite=True, sync=False))
        case "redis":
            import redis  # type: ignore[import-not-found]

            with redis.Redis.from_url(f"redis://{endpoints[0]}") as connection:
                yield Store(connection.get, connection.set, connection.set)
        case _:
            sys.exit(f"unknown store {name}: use starling or redis")


@asynccontextmanager
async def open_async_store(name: str, endpoints: list[str]) -> AsyncIterator[AsyncStore]:
    match name:
        case "starling":
            async with starling_kv.AsyncClient(endpoints, **read_credentials()) as client:
                bucket = client.bucket(BUCKET)

                async def get_from_starling(key: str) -> bytes | None:
                    return find_value(await bucket.get(key))

                yield Store(get_from_starling, bucket.put, lambda k, v: bucket.put(k, v, overwrite=True, sync=False))
        case "nats":
            import nats  # type: ignore[import-not-found]

            async with await nats.connect([f"nats://{endpoint}" for endpoint in endpoints]) as connection:
                values = await connection.jetstream().key_value(BUCKET)

                async def get_from_nats(key: str) -> Any:
                    return (await values.get(key)).value

                yield Store(get_from_nats, values.put, values.put)
        case "redis":
            import redis.asyncio  # type: ignore[import-not-found]

            # By default, a call fails if the pool has no connection left for it.
            async with aclosing(redis.asyncio.Redis.from_url(f"redis://{endpoints[0]}", max_connections=4096)) as pool:
                yield Store(pool.get, pool.set, pool.set)
        case _:
            sys.exit(f"unknown store {name}: use starling, nats or redis")


def serve_in_thread(name: str, endpoints: list[str]) -> None:
    with open_sync_store(name, endpoints) as store:
        for line in sys.stdin:
            job = Job(**json.loads(line))
            put = store.overwrite if job.overwrite else store.put
            with job.record_failure():
                if job.callers != 1:
                    raise ValueError("this program has one thread: use one caller")
                for is_read, key, value in job.take_calls():
                    if is_read:
                        check_value(key, store.get(key), value)
                    else:
                        put(key, value)
            job.print_result()


async def run_caller(store: AsyncStore, job: Job) -> None:
    put = store.overwrite if job.overwrite else store.put
    with job.record_failure():
        for is_read, key, value in job.take_calls():
            if is_read:
                check_value(key, await store.get(key), value)
            else:
                await put(key, value)


async def serve_in_tasks(name: str, endpoints: list[str]) -> None:
    async with open_async_store(name, endpoints) as store:
        while line := await asyncio.to_thread(sys.stdin.readline):  # the client's own tasks keep running between jobs
            job = Job(**json.loads(line))
            await asyncio.gather(*(run_caller(store, job) for _ in range(job.callers)))
            job.print_result()


match sys.argv[1:]:
    case ["thread", store_name, *addresses] if addresses:
        serve_in_thread(store_name, addresses)
    case ["asyncio", store_name, *addresses] if addresses:
        asyncio.run(serve_in_tasks(store_name, addresses))
    case _:
        sys.exit(__doc__)
