import ssl
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, Self, Unpack

from ._batch import Check, Delete, Get, Patch, Put, Result, run_atomic, run_batch
from ._bucket import BaseBucket
from ._connections import AsyncConnections, SyncConnections
from ._encoding import encode_text, format_duration
from ._handles import Handle, Runner, operation
from ._options import BatchOptions, Duration, WriteOptions
from ._pool import Pool
from ._properties import BucketInfo, parse_bucket
from ._runners import AsyncRunner, Steps, SyncRunner
from ._steering import Steering
from ._transport import Call, SessionToken, Token, Transport
from ._values import Entry

Bucket = BaseBucket[SyncRunner]
AsyncBucket = BaseBucket[AsyncRunner]


@dataclass(frozen=True)
class DerivedToken:
    token: str = field(repr=False)
    expires: datetime


class _Store[R: Runner](Handle[R]):
    """Access to the data of a cluster."""

    def bucket(self, name: str) -> BaseBucket[R]:
        return BaseBucket(self._runner, self._transport, name)

    @operation
    def batch(self, requests: Iterable[Get | Put | Delete], **options: Unpack[BatchOptions]) -> Steps[list[Result]]:
        """Send up to 1000 requests together. Each succeeds or fails independently, so check the error of every result."""
        return run_batch(self._transport, list(requests), options)

    @operation
    def atomic(self, requests: Iterable[Get | Put | Patch | Delete | Check], **options: Unpack[WriteOptions]) -> Steps[Sequence[Entry]]:
        """Read one snapshot, or apply all changes or none. The keys must be in one key group of a linearizable bucket."""
        return run_atomic(self._transport, list(requests), options)


class BaseSession[R: Runner](_Store[R]):
    """Sends requests whose reads never go back in time, at any node and even with r=1.

    A session supports get, put, delete, update and batches. Other requests, and writes to less than a majority, fail with
    the code "bad_request".
    """

    def __init__(self, runner: R, transport: Transport, token: str) -> None:
        self._token = SessionToken(token)
        super().__init__(runner, transport.bind_session(self._token))

    @property
    def token(self) -> str:
        """The text with which any client of the cluster can continue the session. It fits in a cookie."""
        return self._token.text


Session = BaseSession[SyncRunner]
AsyncSession = BaseSession[AsyncRunner]


class _BaseClient[R: Runner](_Store[R], ABC):
    def __init__(
        self, endpoints: str | Sequence[str], *, token: Token = None, attempts: int = 8, discovery: bool | None = None,
        tls: ssl.SSLContext | None = None, steering: bool = True, allow_token_over_http: bool = False,
    ) -> None:
        """Create a client. It connects when it sends its first request.

        Args:
            endpoints: The addresses of nodes or proxies, as host:port or as URLs.
            token: An access token, or a function that returns one. The function is called again when its token is rejected.
            attempts: The maximum number of attempts for one request, across all nodes.
            discovery: Whether to use the cluster's other nodes while the given ones are down. By default this is off with HTTPS
                unless tls is set, because the nodes are then usually behind a proxy.
            tls: Holds the cluster's CA certificate. All endpoints must then be https:// URLs.
            steering: Whether to avoid a node that has gone silent, and to repeat its pending requests at another one.
            allow_token_over_http: Sends the token to the given endpoints even over plain HTTP to another machine, where anyone on
                the network can read it.
        """
        addresses = [endpoints] if isinstance(endpoints, str) else endpoints
        pool = Pool(addresses, allow_token_over_http)
        if tls and not all(address.startswith("https://") for address in addresses):
            raise ValueError("tls would be ignored: begin every endpoint with https://")
        if discovery is None:
            discovery = tls is not None or not pool.is_secure
        super().__init__(self._create_runner(tls), Transport(pool, token, attempts, discovery, Steering(pool, steering)))

    @abstractmethod
    def _create_runner(self, tls: ssl.SSLContext | None) -> R: ...

    def session(self, token: str | None = None) -> BaseSession[R]:
        """Start a session, or continue the one with this token. With an invalid or expired token, requests fail with "bad_session"."""
        return BaseSession(self._runner, self._transport, token or "new")

    @operation
    def buckets(self) -> Steps[list[BucketInfo]]:
        """List the buckets that have properties, by name."""
        return list(map(parse_bucket, (yield from self._transport.fetch_json(Call("GET", "buckets", {}), "buckets"))["buckets"]))

    @operation
    def derive_token(
        self, *, role: Literal["read", "write"], bucket: str, prefix: str, ttl: Duration | None = None, rate: int | None = None,
        max_value: int | None = None, byte_rate: int | None = None, no_overrides: bool = False,
    ) -> Steps[DerivedToken]:
        """Derive a token for an end user from this client's token. It lasts at most an hour. The rate is in requests per second.

        max_value limits the size of a written value, and byte_rate the bytes per second. no_overrides refuses requests that choose
        their own quorums, durability or TTL.
        """
        body = {"role": role, "bucket": bucket, "prefix": encode_text(prefix), "ttl": format_duration(ttl), "rate": rate}
        body |= {"max_value": max_value or None, "byte_rate": byte_rate or None, "no_overrides": no_overrides or None}
        result = yield from self._transport.fetch_json(Call("POST", "tokens/derive", {}, body), "token", "until")
        return DerivedToken(result["token"], datetime.fromisoformat(result["until"]))


class Client(_BaseClient[SyncRunner]):
    """A client for one cluster. Threads and forked processes may share it."""

    def _create_runner(self, tls: ssl.SSLContext | None) -> SyncRunner:
        return SyncRunner(SyncConnections(tls))

    def close(self) -> None:
        self._runner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(_BaseClient[AsyncRunner]):
    """A client for one cluster, for asyncio. Event loops may share it. A write that is cancelled may still be applied."""

    def _create_runner(self, tls: ssl.SSLContext | None) -> AsyncRunner:
        return AsyncRunner(AsyncConnections(tls))

    async def aclose(self) -> None:
        await self._runner.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
