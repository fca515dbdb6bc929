"""Increment a counter concurrently, send every increment twice, and check that each counts once."""

import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import starling

VISITS = 20


def count_visit(client, path):
    """Add 1 to the counter. All requests with the same write ID count as one increment.

    The client generates an ID for its own retries. Choose the ID yourself if your program may repeat the call, which it can do
    for up to two minutes.
    """
    write_id = {"X-Starling-Write-Id": starling.new_write_id()}
    try:
        client.request("POST", path, '{"add": 1}', write_id)
    except starling.Error as error:
        if not error.unknown:
            raise  # the increment was certainly not applied
    # A real program repeats the call only after an unknown outcome. This one always does, to show that it is safe.
    try:
        client.request("POST", path, '{"add": 1}', write_id)
    except starling.Error as error:
        raise starling.Error("the visit may have been counted", unknown=True) from error


def main():
    client = starling.connect()
    path = f"/counter/example-counters/visits-{uuid.uuid4()}"

    with ThreadPoolExecutor() as visitors:
        list(visitors.map(lambda _: count_visit(client, path), range(VISITS)))

    for _ in range(60):  # a retry may appear twice until the replicas synchronize
        total = json.loads(client.request("GET", path).body)["value"]
        if total <= VISITS:
            break
        time.sleep(1)
    assert total == VISITS, f"the counter is {total}, want {VISITS}"
    print(f"{VISITS} increments were each sent twice, and the counter is {total}")


if __name__ == "__main__":
    main()
