#!/usr/bin/env python3
"""Compares homes (the replicas that order a key's writes) in two builds of starling: homes.py MEASUREMENT OLD NEW

Each build runs a cluster of three nodes, and the two are measured in turn.

starved   Calls between nodes per successful INCR, while every node may run for only a part of each 100 ms.
failover  The longest time without a reply after the home of a key is stopped with SIGSTOP.
scripts   Bytes between nodes for each EVALSHA of a 20 KB script."""
import argparse, collections, concurrent.futures, hashlib, os, random, re, selectors, signal, socket, sys, threading, time, urllib.request

sys.dont_write_bytecode = True
from cluster import die, run_load, start_clusters

p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
p.add_argument("measurement", choices=["starved", "failover", "scripts"])
p.add_argument("old", help="the baseline starling binary")
p.add_argument("new", help="the binary to compare with it")
p.add_argument("--clients", type=int, default=256, help="starved: connections, spread over the nodes (default 256)")
p.add_argument("--share", type=float, default=10, help="starved: percent of the time in which a node runs (default 10)")
p.add_argument("--seconds", type=float, default=10, help="starved: length of the load (default 10)")
p.add_argument("--port-base", type=int, default=17000, help="the clusters use the 400 ports above this one (default 17000)")
o = p.parse_args()


class Connection:
    """A Redis connection for commands whose replies have one line."""

    def __init__(self, address, database=0):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), timeout=30)
        self.rest, self.pending = b"", 0
        self.call(f"SELECT {database}")

    def send(self, commands):
        self.pending += len(commands)
        self.socket.sendall("".join(c + "\r\n" for c in commands).encode())

    def receive(self):
        data = self.socket.recv(1 << 16) or die("a node closed a connection")
        *replies, self.rest = (self.rest + data).split(b"\r\n")
        self.pending -= len(replies)
        return replies

    def call(self, command):
        self.send([command])
        while not (replies := self.receive()):
            pass
        return replies[0]


def metric(cluster, name):
    """Returns a counter of each node."""
    pages = (urllib.request.urlopen(f"{admin}/metrics", timeout=30).read().decode() for admin in cluster.admins)
    return [sum(map(float, re.findall(rf"^starling_{name}(?:{{.*}})? (\S+)", page, re.M))) for page in pages]


def run_pipelines(connections, seconds):
    """Keeps a pipeline of 16 INCR commands in flight on each connection. Returns the replies, counted by their first word."""
    replies, end = collections.Counter(), time.time() + seconds
    pipeline = lambda: [f"INCR counter:{random.randrange(10_000)}" for _ in range(16)]
    with selectors.DefaultSelector() as ready:
        for c in connections:
            ready.register(c.socket, selectors.EVENT_READ, c)
            c.send(pipeline())
        while any(c.pending for c in connections):
            for event, _ in ready.select(30) or die("no reply in 30 s"):
                c = event.data
                replies.update(r.split()[0][1:].decode() if r[:1] == b"-" else "ok" for r in c.receive())
                if not c.pending and time.time() < end:
                    c.send(pipeline())
    return replies


def throttle(pid, stop):
    """Lets a process run for only a part of each period, as a CPU quota does."""
    while not stop.is_set():
        period = random.uniform(0.08, 0.12)
        os.kill(pid, signal.SIGSTOP)
        time.sleep(period * (1 - o.share / 100))
        os.kill(pid, signal.SIGCONT)
        time.sleep(period * o.share / 100)


def starved(cluster):
    connections = [Connection(cluster.redis[i % 3]) for i in range(o.clients)]
    for first in range(0, 6000, 500):  # every partition gets its home
        connections[0].send([f"INCR counter:{key}" for key in range(first, first + 500)])
        while connections[0].pending:
            connections[0].receive()
    counters = lambda: [sum(metric(cluster, name)) for name in ("transport_calls_total", "coordinator_home_terms_total")]
    before, stop = counters(), threading.Event()
    throttles = [threading.Thread(target=throttle, args=(pid, stop)) for pid in cluster.pids]
    begun = time.time()
    try:
        for t in throttles:
            t.start()
        replies = run_pipelines(connections, o.seconds)
    finally:
        stop.set()
        for t in throttles:
            t.join()
    took, answered = time.time() - begun, replies.pop("ok", 0)
    calls, terms = (b - a for a, b in zip(before, counters()))
    result = f"{calls / max(answered, 1):.1f} calls for each answered INCR, {answered / took:.0f} answered a second, errors: {dict(replies)}"
    return result + (f", {terms:.0f} changes of home" if before[1] else "")  # release 0.3 does not count them


def find_key(cluster, connection, home, command):
    """Returns a key whose home is the given node. The home makes two calls for each write that it gets from its own client."""
    for key in range(1000):
        connection.call(command % key)
        before = metric(cluster, "transport_calls_total")
        for _ in range(30):
            connection.call(command % key)
        calls = [b - a for a, b in zip(before, metric(cluster, "transport_calls_total"))]
        if calls.index(max(calls)) == home:
            return key
    die("found no key for the node")


def longest_gap(connection, command, seconds):
    """Repeats a command. Returns the longest time between two successful replies, and the number of errors."""
    last, gap, errors = time.time(), 0, 0
    end = last + seconds
    while last < end and time.time() < end + 10:
        if connection.call(command)[:1] == b"-":
            errors += 1
        else:
            gap, last = max(gap, time.time() - last), time.time()
        time.sleep(0.005)
    return max(gap, time.time() - last), errors


def failover(cluster):
    results = []
    for home, command in enumerate(("INCR counter:%d", "LPUSH list:%d job", "HINCRBY hash:%d field 1")):
        connections = [Connection(address) for i, address in enumerate(cluster.redis) if i != home]
        command %= find_key(cluster, connections[0], home, command)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            clients = [pool.submit(longest_gap, c, command, 1.5) for c in connections]
            time.sleep(0.3)
            os.kill(cluster.pids[home], signal.SIGSTOP)
            try:
                gaps, errors = zip(*(c.result() for c in clients))
            finally:
                os.kill(cluster.pids[home], signal.SIGCONT)
        results.append(f"{command.split()[0]} {max(gaps):.2f} s ({sum(errors)} errors)")
        if home < 2:
            time.sleep(5)  # until the other nodes use that node as a home again
    return ", ".join(results)


def scripts(cluster):
    source = "-- " + "x" * 20_000 + "\nreturn redis.call('INCR', KEYS[1])"
    run_load([cluster], dict(command=["SCRIPT", "LOAD", source], connections=1, requests=1))
    before = sum(metric(cluster, "transport_sent_bytes_total"))
    command = ["EVALSHA", hashlib.sha1(source.encode()).hexdigest(), "1", "counter"]
    for node in range(3):
        run_load([cluster], dict(command=command, database=8, nodes=[node], connections=1, requests=200))
    return f"{(sum(metric(cluster, 'transport_sent_bytes_total')) - before) / 600:.0f} bytes between nodes for each EVALSHA"


measure = {"starved": starved, "failover": failover, "scripts": scripts}[o.measurement]
with start_clusters((o.old, o.new), o.port_base, ["durability=async" if measure is starved else "durability=sync"]) as clusters:
    for name, cluster in zip(("old", "new"), clusters):
        print(f"{name}: {measure(cluster)}", flush=True)
