#!/usr/bin/env python3
"""Compares the CPU profiles of two builds: profile.py OLD NEW PERCENT-OF-READS [FUNCTIONS]

Both clusters get the same number of requests at the same time. Prints the microseconds per request over the three nodes for the
functions that differ most. The variables KEYS (50000), N (requests, 100000), SECONDS_EACH (profile length, 25) and PORT_BASE (17000)
change the load; KEEP names a folder for the profiles. Needs Go."""
import concurrent.futures, os, re, shutil, subprocess, sys, time, urllib.request

sys.dont_write_bytecode = True
from cluster import run_load, start_clusters

if len(sys.argv) < 4 or sys.argv[1].startswith("-"):
    sys.exit(__doc__)
(old, new, reads), keys = sys.argv[1:4], int(os.environ.get("KEYS", 50_000))
show, n, base = int(sys.argv[4]) if len(sys.argv) > 4 else 40, int(os.environ.get("N", 100_000)), int(os.environ.get("PORT_BASE", 17000))
seconds = int(os.environ.get("SECONDS_EACH", 25))


def measure(name, cluster):
    files = [f"{os.path.dirname(cluster.log)}/{name}{i}.pb.gz" for i in range(3)]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        profiles = [pool.submit(urllib.request.urlopen, f"{a}/debug/pprof/profile?seconds={seconds}", timeout=seconds + 60) for a in cluster.admins]
        time.sleep(1)
        start = time.time()
        run_load([cluster], dict(keys=keys, reads=float(reads), requests=n))
        if time.time() - start > seconds - 2:
            print(f"{name}: the load outlasted the profile: set SECONDS_EACH higher, or N lower", file=sys.stderr)
        for file, profile in zip(files, profiles):
            open(file, "wb").write(profile.result().read())
            if keep := os.environ.get("KEEP"):
                shutil.copy(file, keep)
    top = subprocess.run(["go", "tool", "pprof", "-top", "-nodecount=5000", "-nodefraction=0", "-unit=us", cluster.binary, *files], capture_output=True, text=True).stdout
    cum, flat = {}, {}
    for line in top.splitlines():
        if m := re.match(r"\s*([\d.]+)(?:us)?\s+[\d.]+%\s+[\d.]+%\s+([\d.]+)(?:us)?\s+[\d.]+%\s+(.+)", line):
            f = m[3].replace(" (inline)", "")
            flat[f], cum[f] = float(m[1]) / n, float(m[2]) / n
    return flat, cum


with start_clusters((old, new), base, ["durability=async"]) as clusters:
    run_load(clusters, dict(fill=True, keys=keys))
    with concurrent.futures.ThreadPoolExecutor() as both:
        (flat0, cum0), (flat1, cum1) = both.map(measure, ("old", "new"), clusters)
    print(f"all: old {sum(flat0.values()):.1f}, new {sum(flat1.values()):.1f} us per request")
    for title, a, b in (("cumulative", cum0, cum1), ("flat", flat0, flat1)):
        print(f"\n{title:>26}:  old    new   more")
        for f in sorted(a | b, key=lambda f: -abs(b.get(f, 0) - a.get(f, 0)))[:show]:
            x, y = a.get(f, 0), b.get(f, 0)
            print(f"{'':26}{x:6.2f} {y:6.2f} {y - x:+6.2f}  {f}")
