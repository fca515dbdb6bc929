"""Races calls of the example registry against each other, and fails on the first mistake.

The arguments are the nodes, a proxy that gets only the erasure of one user, and the least number of races. The script prints
"ready" before the races, and continues at least until its input ends. It then checks the result of every race again.
"""

import itertools
import select
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from registry import BUCKET, Registry, user_prefix
from starling_kv import Client, Get, StarlingError

TENANTS = 16  # so that every node is the home of some
DONE, UNKNOWN, FAILED = "done", "unknown", "failed"

type Verifier = Callable[[], None]

client = Client(sys.argv[1].split(","))
registry = Registry(client)
results: list[str] = []


def race(*calls: Callable[[], object]) -> list[str]:
    """Start the calls together. Each result is DONE, UNKNOWN, FAILED without effect, or the code of a refusal."""
    barrier = threading.Barrier(len(calls))

    def run(call: Callable[[], object]) -> str:
        barrier.wait()
        try:
            call()
        except StarlingError as error:
            return UNKNOWN if error.outcome == "unknown" else FAILED if error.retryable else error.code
        return DONE

    with ThreadPoolExecutor(len(calls)) as threads:
        found = list(threads.map(run, calls))
    results.extend(found)
    return found


def insist[T](call: Callable[[], T]) -> T:
    """Repeat a call until the cluster is available."""
    while True:
        try:
            return call()
        except StarlingError as error:
            if not error.retryable:
                raise


def read_profiles(tenant: str, *users: str) -> list[Any]:
    entries = client.atomic([Get(BUCKET, user_prefix(tenant, user) + "profile") for user in users])
    return [entry.siblings[0].json() if entry.siblings else None for entry in entries]


def check_effect(result: str, is_visible: bool, state: object) -> None:
    assert result == UNKNOWN or is_visible == (result == DONE), f"a call with the result {result} has left {state}"


def race_for_email(tenant: str, name: str) -> Verifier:
    users = [f"{name}-{i}" for i in range(4)]
    got = race(*(partial(registry.register, tenant, user, name) for user in users))
    assert set(got) <= {DONE, UNKNOWN, FAILED, "taken"}, got

    def verify() -> None:
        profiles = read_profiles(tenant, *users)
        for result, profile in zip(got, profiles, strict=True):
            check_effect(result, profile is not None, profiles)
        holders = [profile for profile in profiles if profile]
        assert len(holders) <= 1, f"one address has several users: {holders}"
        assert holders or "taken" not in got or UNKNOWN in got, f"a free address was refused: {got}"
        assert not holders or registry.find(tenant, name) == holders[0], f"the index lacks {holders}"

    return verify


def race_changes_of_email(tenant: str, name: str) -> Verifier:
    ann, bob, first, second = (f"{name}-{part}" for part in ("ann", "bob", "first", "second"))
    for user in (ann, bob):
        registry.register(tenant, user, user)
    changes = [(ann, first), (ann, second), (bob, first)]
    got = race(*(partial(registry.update, tenant, user, {"email": email}) for user, email in changes))
    assert set(got) <= {DONE, UNKNOWN, FAILED, "taken"} and got[1] != "taken", got

    def verify() -> None:
        holders = {profile["email"]: profile for profile in read_profiles(tenant, ann, bob)}
        assert len(holders) == 2, f"two users have the address {list(holders)}"
        for email, profile in holders.items():
            own = {address: result for (user, address), result in zip(changes, got, strict=True) if user == profile["id"]}
            assert own[email] in (DONE, UNKNOWN) if email in own else DONE not in own.values(), f"{got} has left {holders}"
        if UNKNOWN not in got:  # Such a change could be applied between the two reads.
            for email in (ann, bob, first, second):
                assert registry.find(tenant, email) == holders.get(email), f"the index differs from {holders} at {email}"

    return verify


def race_partial_updates(tenant: str, name: str) -> Verifier:
    registry.register(tenant, name, name)
    fields = [f"field{i}" for i in range(4)]
    got = race(*(partial(registry.update, tenant, name, {field: 2**63 - 1}) for field in fields))
    assert set(got) <= {DONE, UNKNOWN, FAILED}, got

    def verify() -> None:
        [profile] = read_profiles(tenant, name)
        assert profile["email"] == name, profile
        for result, field in zip(got, fields, strict=True):
            check_effect(result, profile.get(field) == 2**63 - 1, profile)

    return verify


def race_against_erasure(tenant: str, name: str) -> Verifier:
    registry.register(tenant, name, name)
    registry.record(tenant, name, "login")
    record = partial(registry.record, tenant, name, "late")
    got = race(lambda: insist(partial(registry.erase, tenant, name)), partial(registry.update, tenant, name, {"a": 1}), record, record)
    assert got[0] == DONE and set(got) <= {DONE, UNKNOWN, FAILED, "not_found", "precondition"}, got

    def verify() -> None:
        left = list(registry.bucket.keys(prefix=user_prefix(tenant, name)))
        assert not left and not registry.find(tenant, name), f"an erased user has {left}"

    return verify


def run_races(run: Callable[[str, str], Verifier], least: int) -> list[Verifier]:
    verifiers: list[Verifier] = []
    for number in itertools.count():
        has_ended = select.select([sys.stdin], [], [], 0.05)[0]  # The pause leaves the nodes enough CPU time to restart.
        if has_ended and len(verifiers) >= least:
            break
        try:
            verifiers.append(run(f"tenant{number % TENANTS}", f"{run.__name__}{number}"))
        except StarlingError as error:  # The preparation has failed, so there was no race.
            if not error.retryable:
                raise
        else:
            insist(verifiers[-1])
    return verifiers


def erase_many_events(proxy: str) -> None:
    for user in ("ann", "ann/b"):
        registry.register("large", user, user)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(partial(registry.record, "large", "ann"), range(600)))
    assert len(list(registry.bucket.keys(prefix="{large}"))) == 602
    with Client(proxy, discovery=False) as counted:
        Registry(counted).erase("large", "ann")
    assert list(registry.bucket.keys(prefix="{large}")) == [user_prefix("large", "ann/b") + "profile"]


def main() -> None:
    registry.install()
    erase_many_events(sys.argv[2])
    print("ready", flush=True)
    kinds = [race_for_email, race_changes_of_email, race_partial_updates, race_against_erasure]
    with ThreadPoolExecutor(len(kinds)) as threads:
        verifiers = list(threads.map(partial(run_races, least=-(-int(sys.argv[3]) // len(kinds))), kinds))
        list(threads.map(insist, itertools.chain(*verifiers)))
    assert "taken" in results, "no race had a loser"
    print(f"races of each kind: {list(map(len, verifiers))}; results of their calls: {dict(Counter(results))}", file=sys.stderr)


if __name__ == "__main__":
    main()
