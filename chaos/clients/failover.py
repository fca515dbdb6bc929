"""The redis-py client. See startScriptClient for its arguments and protocol."""

# The libraries are installed only when the test runs.
# mypy: disable-error-code="import-not-found"

import os
import sys
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode
from redis.retry import Retry

mode, token, ca, *ports = sys.argv[1:]
nodes = [("127.0.0.1", int(port)) for port in ports]
options: dict[str, Any] = {"socket_timeout": 2, "socket_connect_timeout": 2, "retry": Retry(NoBackoff(), 0)}
if token:
    os.environ["SSL_CERT_FILE"] = ca  # redis-py otherwise parses all of the system's CAs for each connection
    options |= {"password": token, "ssl": True, "ssl_ca_certs": ca}

client: Any
if mode == "cluster":
    client = redis.RedisCluster(startup_nodes=[ClusterNode(*node) for node in nodes], **options)
else:
    client = redis.Sentinel(nodes, sentinel_kwargs=options, **options).master_for("mymaster")

for line in sys.stdin:
    verb, argument = line.split()
    try:
        print(client.incr(argument) if verb == "incr" else len(list(client.scan_iter(argument))), flush=True)
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        print(repr(str(error)), flush=True)
