#!/usr/bin/env python3
"""Run job queue libraries while random nodes are killed, and count the lost and duplicated jobs.

    kills.py [--redis | --spare] [--every SECONDS] [--port-base PORT] [options of run.sh] program...

Five nodes run behind a load balancer. About every 15 seconds one is killed, and it comes back 2 to 5 seconds later.
With --redis a single redis-server replaces them: it keeps running, but loses the connections that a killed node would have had.
With --spare all clients use one node, which owns none of the keys and is never killed: no connection breaks.

UNANSWERED counts commands whose replies were lost with their connection. A client that pushes again may then duplicate a
job, and a client that pops without keeping a copy may lose one, with any server. ERRORS counts replies of live nodes
that a single Redis never sends, such as TIMEOUT: a job that they lose or duplicate is the cluster's fault.
"""

import argparse
import asyncio
import collections
import contextlib
import json
import pathlib
import random
import re
import signal
import sys
import tempfile
import urllib.request

HERE = pathlib.Path(__file__).parent
parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
mode = parser.add_mutually_exclusive_group()
mode.add_argument("--redis", action="store_true", help="a single redis-server in place of nodes")
mode.add_argument("--spare", action="store_true", help="kill any node but the one that the clients use")
parser.add_argument("--every", type=float, default=15, help="mean seconds before the next kill; 0: no kills and no balancer (%(default)s)")
parser.add_argument("--port-base", type=int, default=28700, help="ports above it are used, up to 400 (%(default)s)")
options, rest = parser.parse_known_args()

ports = {}  # the port of each node
up = set()  # the nodes that accept new connections
spared = set()  # with --spare, the node that all clients use
links = {}  # the connections to each node
kills = 0
unanswered = collections.Counter()
errors = collections.Counter()


async def run(*command, **more):
    process = await asyncio.create_subprocess_exec(*map(str, command), **more)
    if await process.wait():
        raise SystemExit(f"error: {' '.join(map(str, command))} failed")


async def start(directory):
    """Start the nodes or the redis-server, and return its process."""
    if options.redis:
        port = options.port_base + 51
        ports.update({f"n{i}": port for i in range(1, 6)})
        server = await asyncio.create_subprocess_exec(
            "redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", directory, "--save", "", stdout=asyncio.subprocess.DEVNULL
        )
        await asyncio.sleep(1)
    else:
        await run("go", "build", "-o", f"{directory}/starling", "./cmd/starling", cwd=HERE.parent.parent)
        command = [f"{directory}/starling", "dev", "run", "-o", "json", "--port-base", str(options.port_base), "--dir", f"{directory}/nodes"]
        server = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        while len(ports) < 5:
            node = json.loads(await server.stdout.readline() or sys.exit("error: the nodes do not start"))
            ports[node["name"]] = int(node["redis"].rpartition(":")[2])
        server.reading = asyncio.create_task(server.stdout.read())  # drain its output, so that it never blocks on the pipe
    up.update(ports)
    if options.spare:
        with urllib.request.urlopen(f"http://127.0.0.1:{options.port_base + 101}/v1/explain/redis-8~one/any") as answer:
            spared.add(json.load(answer)["preference"][-1]["node"])
    return server


async def carry(reader, writer, note):
    try:
        while data := await reader.read(1 << 16):
            note(data)
            writer.write(data)
            await writer.drain()
    except OSError:
        pass
    writer.close()


def commands(sent):
    return [word.decode().upper() for word in re.findall(rb"\*\d+\r\n\$\d+\r\n(\w+)", b"".join(sent))]


def answered(asked, data):
    for error in re.findall(rb"(?m)^-(TIMEOUT|NOREPLICAS|TRYAGAIN|LOADING|OOM) ", data):
        errors[f"{error.decode()} of {(commands(asked) or ['a command'])[-1]}"] += 1
    asked.clear()


def listed(counter):
    text = ", ".join(f"{n} {word}" for word, n in sorted(counter.items()))
    counter.clear()
    return text or "none"


async def balance(reader, writer):
    """Forward a new connection to a random live node."""
    for node in spared or random.sample(sorted(up), len(up)):
        try:
            from_node, to_node = await asyncio.open_connection("127.0.0.1", ports[node])
        except OSError:
            continue
        links.setdefault(node, set()).add(to_node)
        asked = [b""]
        ends = [carry(reader, to_node, lambda data: asked.append(data)), carry(from_node, writer, lambda data: answered(asked, data))]
        await asyncio.gather(*ends)
        links[node].discard(to_node)
        if node not in up:
            unanswered.update(commands(asked))
        return
    writer.close()


async def kill(directory):
    global kills
    while options.every:
        await asyncio.sleep(options.every * random.uniform(2 / 3, 4 / 3))
        node = random.choice(sorted(up - spared))
        up.discard(node)
        order = [f"{directory}/starling", "dev", "--port-base", options.port_base]
        if options.redis:
            for link in links.get(node, ()):
                link.transport.abort()
        else:
            await run(*order, "kill", node, stdout=asyncio.subprocess.DEVNULL)
        kills += 1
        await asyncio.sleep(random.uniform(2, 5))
        if not options.redis:
            await run(*order, "restart", node, stdout=asyncio.subprocess.DEVNULL)
        up.add(node)


async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)  # so that the servers are stopped too
    with tempfile.TemporaryDirectory() as directory:
        server, programs = await start(directory), None
        try:
            balancer = await asyncio.start_server(balance, "127.0.0.1")
            url = "redis://127.0.0.1:%d/8" % (balancer.sockets[0].getsockname()[1] if options.every else ports["n2"])
            killer = asyncio.create_task(kill(directory))
            programs = await asyncio.create_subprocess_exec(HERE / "run.sh", url, *rest, stdout=asyncio.subprocess.PIPE)
            row = "{:10} {:8} {:>7} {:>7} {:>6} {:>6} {:>6} {:>7}  {}"
            print(row.format("PROGRAM", "VERSION", "JOBS", "ONCE", "TWICE", "NEVER", "KILLS", "JOBS/S", "UNANSWERED; ERRORS"))
            await programs.stdout.readline()
            before = 0
            while line := (await programs.stdout.readline()).decode():
                program, version, jobs, done, twice, lost, seconds, *error = line.split(maxsplit=7)
                once, rate = int(done) - int(twice.strip("-") or 0), int(done) / max(1, int(seconds.strip("-") or 0))
                cut = f"{listed(unanswered)}; {listed(errors)}"
                print(row.format(program, version, jobs, once, twice, lost, kills - before, f"{rate:.0f}", cut), *error, flush=True)
                before = kills
            if killer.done():
                killer.result()
            killer.cancel()
        finally:
            if programs and programs.returncode is None and not programs.stdout.at_eof():  # interrupted: run.sh stops its workers
                programs.terminate()
            server.terminate()
            await server.wait()
    return await programs.wait()


with contextlib.suppress(asyncio.CancelledError):  # canceled by a signal
    sys.exit(asyncio.run(main()))
sys.exit(1)
