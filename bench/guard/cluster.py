"""A cluster of three nodes on this machine, for the scripts that compare two builds."""
import os, re, signal, subprocess, sys, time

clusters = []  # every cluster that was started; the script must stop them


def die(why):
    print(why, file=sys.stderr)
    sys.exit(2)


class Cluster:
    def __init__(self, binary, base, folder, settings):
        log = folder + ".log"
        settings = [w for s in settings for w in ("--set", s)]
        command = [binary, "dev", "--nodes", "3", "--port-base", str(base), "--dir", folder, *settings]
        self.base, self.pids, self.stopped, self.contexts = base, [], False, folder + ".contexts"
        self.dev = subprocess.Popen(command, stdout=open(log, "w"), stderr=subprocess.STDOUT, start_new_session=True)
        clusters.append(self)
        until = time.time() + 60
        while "\nready:" not in (said := open(log).read()):
            if self.dev.poll() is not None or time.time() > until:
                die(f"{binary} failed to start a cluster: {said[-2000:]}")
            time.sleep(0.1)
        self.pids = [int(x) for x in re.findall(r"pid +(\d+)", said)]
        self.nodes = ",".join(re.findall(r"pid.*?http://(\S+)", said))
        self.redis = re.findall(r"redis (\S+)", said)

    def cpu_time(self):
        """Returns the CPU time of the three nodes in nanoseconds, including threads that have exited."""
        return sum(time.clock_gettime_ns((~pid << 3) | 2) for pid in self.pids)  # Linux's ID for the CPU clock of another process

    def set_paused(self, yes):
        if yes != self.stopped:
            for pid in self.pids:
                os.kill(pid, signal.SIGSTOP if yes else signal.SIGCONT)
            self.stopped = yes
            time.sleep(0 if yes else 0.4)  # let the cluster catch up after it resumes

    def stop(self):
        self.set_paused(False)
        self.dev.send_signal(signal.SIGINT)
        try:
            self.dev.wait(30)
        except subprocess.TimeoutExpired:
            for pid in [*self.pids, self.dev.pid]:
                os.kill(pid, signal.SIGKILL)
            self.dev.wait()
