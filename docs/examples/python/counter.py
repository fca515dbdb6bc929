"""Increment a counter concurrently, send every increment twice, and check that each counts once."""

import argparse
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from starling_kv import Client, StarlingError

VISITS = 20


def count_visit(counter):
    """Add 1 to the counter. All requests with the same write ID count as one increment.

    The client generates an ID for its own retries. Choose the ID yourself if your program may repeat the call, which it can do
    for up to two minutes.
    """
    write_id = str(uuid.uuid7())
    try:
        counter.add(1, write_id=write_id)
    except StarlingError as error:
        if error.outcome != "unknown":
            raise  # the increment was certainly not applied
    # A real program repeats the call only after an unknown outcome. This one always does, to show that it is safe.
    try:
        counter.add(1, write_id=write_id)
    except StarlingError as error:
        error.outcome = "unknown"  # the first call may have counted the visit
        raise


def main(client):
    counter = client.bucket("example-counters").counter(f"visits-{uuid.uuid4()}")

    with ThreadPoolExecutor() as visitors:
        list(visitors.map(lambda _: count_visit(counter), range(VISITS)))

    for _ in range(60):  # a retry may appear twice until the replicas synchronize
        total = counter.get()
        if total <= VISITS:
            break
        time.sleep(1)
    assert total == VISITS, f"the counter is {total}, want {VISITS}"
    print(f"{VISITS} increments were each sent twice, and the counter is {total}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", default="127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", help="the nodes' HTTP addresses")
    with Client(parser.parse_args().nodes.split(",")) as cluster:
        main(cluster)
