#!/usr/bin/env python3
"""Compares the CPU profiles of two builds: profile.py OLD NEW PERCENT-OF-READS [FUNCTIONS]

Both clusters get the same number of requests at the same time. Prints the microseconds per request over the three nodes for the
functions that differ most. The variables KEYS (50000), N (requests, 100000), SECONDS_EACH (profile length, 25) and PORT_BASE (17000)
change the load; KEEP names a folder for the profiles. Needs Go."""
import collections, concurrent.futures, os, re, shutil, signal, subprocess, sys, tempfile, time, urllib.request

if len(sys.argv) < 4 or sys.argv[1].startswith("-"):
    sys.exit(__doc__)
here, (old, new, reads), keys = os.path.dirname(os.path.abspath(__file__)), sys.argv[1:4], os.environ.get("KEYS", "50000")
show, n, base = int(sys.argv[4]) if len(sys.argv) > 4 else 40, int(os.environ.get("N", 100_000)), int(os.environ.get("PORT_BASE", 17000))
seconds = int(os.environ.get("SECONDS_EACH", 25))
d = tempfile.mkdtemp(prefix="starling-profile-")
subprocess.run(["go", "build", "-o", f"{d}/load", "./load"], cwd=here, check=True)
devs = []


def measure(which):
    name, binary = ("old", old) if which == 0 else ("new", new)
    log = f"{d}/{name}.log"
    dev = subprocess.Popen([os.path.realpath(binary), "dev", "--nodes", "3", "--port-base", str(base + 10 * which), "--dir", f"{d}/{name}", "--set", "durability=async"], stdout=open(log, "w"), start_new_session=True)
    devs.append(dev)
    while "\nready:" not in open(log).read():
        time.sleep(0.2)
    said = open(log).read()
    nodes, admins = ",".join(re.findall(r"pid.*?http://(\S+)", said)), re.findall(r"pid.*? operators (\S+)", said)
    subprocess.run([f"{d}/load", "-nodes", nodes, "-fill", "-keys", keys], check=True)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        profiles = [pool.submit(lambda a: urllib.request.urlopen(f"{a}/debug/pprof/profile?seconds={seconds}", timeout=seconds + 60).read(), a) for a in admins]
        time.sleep(1)
        start = time.time()
        subprocess.run([f"{d}/load", "-nodes", nodes, "-keys", keys, "-reads", reads, "-n", str(n)], check=True)
        if time.time() - start > seconds - 2:
            print(f"{name}: the load outlasted the profile: set SECONDS_EACH higher, or N lower", file=sys.stderr)
        files = []
        for i, p in enumerate(profiles):
            files.append(f"{d}/{name}{i}.pb.gz")
            open(files[-1], "wb").write(p.result())
    keep = os.environ.get("KEEP")
    if keep:
        for f in files:
            shutil.copy(f, keep)
    top = subprocess.run(["go", "tool", "pprof", "-top", "-nodecount=5000", "-nodefraction=0", "-unit=us", os.path.realpath(binary), *files], capture_output=True, text=True).stdout
    cum, flat = {}, {}
    for line in top.splitlines():
        if m := re.match(r"\s*([\d.]+)(?:us)?\s+[\d.]+%\s+[\d.]+%\s+([\d.]+)(?:us)?\s+[\d.]+%\s+(.+)", line):
            f = m[3].replace(" (inline)", "")
            flat[f], cum[f] = float(m[1]) / n, float(m[2]) / n
    return flat, cum


try:
    with concurrent.futures.ThreadPoolExecutor() as both:
        (flat0, cum0), (flat1, cum1) = both.map(measure, (0, 1))
    print(f"all: old {sum(flat0.values()):.1f}, new {sum(flat1.values()):.1f} us per request")
    for title, a, b in (("cumulative", cum0, cum1), ("flat", flat0, flat1)):
        print(f"\n{title:>26}:  old    new   more")
        for f in sorted(a | b, key=lambda f: -abs(b.get(f, 0) - a.get(f, 0)))[:show]:
            x, y = a.get(f, 0), b.get(f, 0)
            print(f"{'':26}{x:6.2f} {y:6.2f} {y - x:+6.2f}  {f}")
finally:
    for dev in devs:
        dev.send_signal(signal.SIGINT)
    for dev in devs:
        dev.wait()
    shutil.rmtree(d, ignore_errors=True)
