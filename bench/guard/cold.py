#!/usr/bin/env python3
"""Compares builds of starling on a data set that is ten times the node's memory: cold.py OLD NEW

The first build fills one node. Each build then serves random reads and random writes from that data, in turn. The node starts with nothing
in the page cache, and runs in a cgroup that limits its own memory and its page cache together. Needs root, and four times the data in free
disk space."""
import argparse, contextlib, json, os, re, signal, statistics, subprocess, sys, tempfile, time, urllib.request

sys.dont_write_bytecode = True
from cluster import die

p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
p.add_argument("builds", nargs="+", help="starling binaries, oldest first; the last one also generates the load")
p.add_argument("--memory", type=int, default=320, help="limit of the cgroup in MiB, of which the node may use 60%% itself (default 320)")
p.add_argument("--value-size", type=int, default=2000, help="bytes of a value (default 2000)")
p.add_argument("--seconds", type=int, default=8, help="length of each measurement (default 8)")
p.add_argument("--rounds", type=int, default=3, help="measurements of each build (default 3)")
p.add_argument("--dir", help="keep the data in this directory, and fill it only if it does not exist")
p.add_argument("--port-base", type=int, default=17000, help="the node uses the 400 ports above this one (default 17000)")
o = p.parse_args()
SECRET = {"STARLING_SECRET": "0123456789abcdef" * 4}  # fixed, so that a later run can open --dir
address, keys = f"127.0.0.1:{o.port_base + 1}", 10 * (o.memory << 20) // o.value_size


@contextlib.contextmanager
def memory_cgroup():
    """Yields the folder of a new cgroup with the memory limit, under cgroup version 1 or 2."""
    own = re.search(r"^\d+:memory:(.*)", open("/proc/self/cgroup").read(), re.M)
    parent, limit = (f"/sys/fs/cgroup/memory{own[1]}", "memory.limit_in_bytes") if own else ("/sys/fs/cgroup", "memory.max")
    try:
        folder = tempfile.mkdtemp(prefix="starling-cold-", dir=parent)
    except OSError as e:
        die(f"cannot create a cgroup: {e}: run this as root")
    try:
        with open(f"{folder}/{limit}", "w") as f:
            f.write(str(o.memory << 20))
        yield folder
    finally:
        os.rmdir(folder)


@contextlib.contextmanager
def run_node(binary, folder, cgroup=None):
    """Yields the pid of a node that is ready."""
    command = [binary, "serve", "--name", "n1", "--bootstrap", "--dir", folder, "--listen", address, "--default-n", "1", "--durability", "async"]
    command += [f"--{name}=127.0.0.1:{o.port_base + 101 + 100 * i}" for i, name in enumerate(("admin", "peer", "gossip"))]
    if cgroup:
        command = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', cgroup, *command, "--memory-limit", f"{o.memory * 6 // 10}MiB"]
    with open(folder + ".log", "w") as log, subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | SECRET) as node:
        try:
            while not is_ready():
                if node.poll() is not None:
                    die(f"{binary} did not start: {open(log.name).read()[-2000:]}")
                time.sleep(0.1)
            yield node.pid
        finally:
            node.terminate()


def is_ready():
    with contextlib.suppress(OSError):
        return urllib.request.urlopen(f"http://{address}/readyz", timeout=5).status == 200


def run_load(workload, seconds, *flags):
    command = [o.builds[-1], "bench", "run", "--endpoint", address, "--keys", str(keys), "--value-size", str(o.value_size), "--no-tokens"]
    command += ["--workload", workload, "--duration", f"{seconds}s", "--warm-up", "0s", "--seed", str(time.time_ns() % 10**9), "-o", "json"]
    run = subprocess.run([*command, "--keep-keys", *flags], capture_output=True, text=True)
    return json.loads(run.stdout) if run.returncode == 0 else die(f"the load failed: {(run.stderr or run.stdout)[-500:]}")


def evict_files(folder):
    """Drops the files in a folder from the page cache, where they would not count against the cgroup."""
    for parent, _, names in os.walk(folder):
        for name in names:
            with open(os.path.join(parent, name)) as f:
                os.fsync(f)
                os.posix_fadvise(f.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(pid, workload):
    """Returns the requests per second, their p99 latency, and the kilobytes read from the disk per request."""
    read_bytes = lambda: int(re.search(r"^read_bytes: (\d+)", open(f"/proc/{pid}/io").read(), re.M)[1])
    before = read_bytes()
    result = run_load(workload, o.seconds, "--no-preload")
    return result["throughput"], result["latency"]["p99_ms"], (read_bytes() - before) / max(result["done"], 1) / 1000


signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
with tempfile.TemporaryDirectory(prefix="starling-cold-") as temporary, memory_cgroup() as cgroup:
    folder = o.dir or f"{temporary}/data"
    if not os.path.exists(folder):
        with run_node(o.builds[0], folder):
            run_load("reads", 1)
    seen = {(workload, build): [] for workload in ("reads", "writes") for build in o.builds}
    for _ in range(o.rounds):
        for build in o.builds:
            evict_files(folder)
            with run_node(build, folder, cgroup) as pid:
                run_load("reads", o.seconds // 2, "--no-preload")  # brings the tables' indexes into memory
                for workload in ("reads", "writes"):
                    seen[workload, build].append(measure(pid, workload))
    print(f"{keys} keys in {o.memory} MiB\n{'':8}{'per second':>12}{'p99 ms':>10}{'KB read':>10}")
    for (workload, build), rounds in seen.items():
        if rounds:
            rate, p99, read = map(statistics.median, zip(*rounds))
            print(f"{workload:8}{rate:>12.0f}{p99:>10.1f}{read:>10.1f}  {build}")
