#!/usr/bin/env python3
"""Records the CPU profile that `make build` uses for profile-guided optimization: pgo.py BINARY OUTPUT

Three nodes serve a mix of HTTP and Redis requests, and their profiles are merged into OUTPUT. The compiler finds the hot functions by
name, so a stale profile is harmless but gains less. Takes about a minute. Needs Go and Linux."""
import concurrent.futures, os, subprocess, sys, urllib.request

sys.dont_write_bytecode = True
from cluster import run_load, start_clusters

if len(sys.argv) != 3 or sys.argv[1].startswith("-"):
    sys.exit(__doc__)
binary, output = sys.argv[1:]

SECONDS = 6  # for each job
VALUE = "x" * 100
REDIS = dict(keys=10_000)
JOBS = [  # load/main.go describes the fields
    dict(reads=100),
    dict(reads=0),
    dict(blind=True),
    dict(client=True),
    dict(REDIS, command=["SET", "key:<n>", VALUE]),
    dict(REDIS, command=["GET", "key:<n>"]),
    dict(REDIS, command=["INCR", "counter:<n>"], pipeline=16),
    dict(REDIS, command=["HSET", "myhash", "element:<n>", VALUE]),
    dict(command=["LPUSH", "jobs", VALUE], database=8),
]

with start_clusters([binary], int(os.environ.get("PORT_BASE", 17000)), ["durability=async"]) as clusters:
    (cluster,) = clusters
    run_load(clusters, dict(fill=True))
    run_load(clusters, dict(fill=True, client=True))
    files = [f"{cluster.log}.{i}.pb.gz" for i in range(len(cluster.admins))]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        downloads = [pool.submit(urllib.request.urlretrieve, f"{admin}/debug/pprof/profile?seconds={SECONDS * len(JOBS)}", file)
                     for admin, file in zip(cluster.admins, files)]
        for job in JOBS:
            run_load(clusters, dict(job, seconds=SECONDS))
        for download in downloads:
            download.result()
    subprocess.run(["go", "tool", "pprof", "-proto", "-output", output, *files], check=True)
