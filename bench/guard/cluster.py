"""Clusters of three nodes on this machine, each with a load generator, for the scripts that compare two builds."""
import contextlib, json, os, re, signal, subprocess, sys, tempfile, time

# The defaults of a job for the load generator. load/main.go describes the fields.
JOB = dict(connections=64, keys=50_000, size=100, pipeline=1, seconds=300)


class LoadError(Exception):
    """A request of the load generator failed."""


def die(why):
    print(why, file=sys.stderr)
    sys.exit(2)


@contextlib.contextmanager
def start_clusters(binaries, port_base, settings):
    """Yields one cluster for each binary. Afterwards it stops the clusters and deletes their data."""
    for binary in binaries:
        if not os.access(binary, os.X_OK) or os.path.isdir(binary):
            die(f"{binary} is not executable: build one with: go build -o {binary} ./cmd/starling")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    with tempfile.TemporaryDirectory(prefix="starling-guard-") as folder, contextlib.ExitStack() as cleanup:
        if subprocess.run(["go", "build", "-o", f"{folder}/load", "./load"], cwd=os.path.dirname(os.path.abspath(__file__))).returncode:
            die("the load generator does not build")
        clusters = []
        for i, binary in enumerate(binaries):
            clusters.append(Cluster(os.path.realpath(binary), port_base + 10 * i, f"{folder}/{i}", settings, f"{folder}/load"))
            cleanup.callback(clusters[-1].stop)
            clusters[-1].wait_until_ready()
        try:
            yield clusters
        except LoadError as e:
            die(e)


def run_load(clusters, *jobs):
    """Runs the jobs concurrently on all the clusters. Returns the result of the first job for each cluster."""
    generators = [c.send_jobs(jobs) for c in clusters]
    results = [json.loads(g.stdout.readline() or die("the load generator has exited")) for g in generators]
    for c, result in zip(clusters, results):
        if result["error"]:
            raise LoadError(f"{c.binary}: {result['error']}")
    return results


def start_generator(*command):
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)


class Cluster:
    def __init__(self, binary, base, folder, settings, generator):
        self.binary, self.log, self.pids, self.stopped = binary, folder + ".log", [], False
        self.admins = [f"http://127.0.0.1:{base + 101 + i}" for i in range(3)]
        settings = [w for s in settings for w in ("--set", s)]
        self.command = [binary, "dev", "--nodes", "3", "--port-base", str(base), "--dir", folder, *settings]
        self.start_nodes()
        self.load, self.programs, self.programs_dir = start_generator(generator), {}, folder + "-clients"

    def start_nodes(self):
        self.dev = subprocess.Popen(self.command, stdout=open(self.log, "w"), stderr=subprocess.STDOUT, start_new_session=True)

    def wait_until_ready(self):
        until = time.time() + 60
        while "\nready:" not in (said := open(self.log).read()):
            if self.dev.poll() is not None or time.time() > until:
                die(f"{self.binary} failed to start a cluster: {said[-2000:]}")
            time.sleep(0.1)
        self.pids = [int(x) for x in re.findall(r"pid +(\d+)", said)]
        self.http = re.findall(r"pid.*?(http://\S+)", said)
        self.redis = re.findall(r"redis (\S+)", said)

    def install_programs(self, source):
        """Installs the load programs of ../clients, with the clients of the given source tree."""
        if subprocess.run([os.path.dirname(os.path.abspath(__file__)) + "/../clients/install.sh", source, self.programs_dir]).returncode:
            die(f"the clients of {source} failed to install: select other rows, for example with --rows '^(?!client)'")

    def send_jobs(self, jobs):
        """Starts the jobs, and returns the process that will print the result. A job that names a load program must be the only one."""
        if name := jobs[0].get("program"):
            if name not in self.programs:
                self.programs[name] = start_generator(f"{self.programs_dir}/{name}", "starling", *self.http)
            job = JOB | jobs[0]
            generator = self.programs[name]
            line = {field: job[field] for field in ("keys", "seconds", "requests", "reads") if field in job} | {"callers": job["connections"]}
        else:
            generator, line = self.load, [self.address_job(**job) for job in jobs]
        print(json.dumps(line), file=generator.stdin, flush=True)
        return generator

    def address_job(self, nodes=(0, 1, 2), **job):
        """Completes a job with the defaults and with the addresses of the given nodes."""
        return JOB | job | {"endpoints": [(self.redis if "command" in job else self.http)[i] for i in nodes]}

    def cpu_time(self):
        """Returns the CPU time of the three nodes in nanoseconds, including threads that have exited."""
        return sum(time.clock_gettime_ns((~pid << 3) | 2) for pid in self.pids)  # Linux's ID for the CPU clock of another process

    def disk_bytes(self):
        """Returns the bytes that the three nodes have written to disk, or to cached pages that will be written to disk."""
        return sum(int(re.search(r"^write_bytes: (\d+)", open(f"/proc/{pid}/io").read(), re.M)[1]) for pid in self.pids)

    def wait_until_idle(self):
        """Waits, for ten seconds at most, until the nodes together use less than a tenth of a core."""
        for _ in range(100):
            before = self.cpu_time()
            time.sleep(0.1)
            if self.cpu_time() - before < 10e6:
                return

    def set_paused(self, yes):
        if yes != self.stopped:
            for pid in self.pids:
                os.kill(pid, signal.SIGSTOP if yes else signal.SIGCONT)
            self.stopped = yes
            time.sleep(0 if yes else 0.4)  # let the cluster catch up after it resumes

    def stop(self):
        for generator in self.load, *self.programs.values():
            generator.kill()
            generator.wait()
        self.stop_nodes()

    def stop_nodes(self):
        self.set_paused(False)
        self.dev.send_signal(signal.SIGINT)
        try:
            self.dev.wait(30)
        except subprocess.TimeoutExpired:
            for pid in [*self.pids, self.dev.pid]:
                os.kill(pid, signal.SIGKILL)
            self.dev.wait()
