//go:build clients

package clients

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func TestMain(m *testing.M) {
	clustertest.Timeout = 5 * time.Minute // on a busy machine, starting all libraries together takes minutes
	os.Exit(clustertest.Main(m, "../.."))
}

// mustRun runs a command, and fails the test unless it succeeds.
func mustRun(t *testing.T, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	out, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v\n%s", args, err, out)
	}
	return string(out)
}

// installOnce returns a directory in the user's cache that install has filled. It calls install again only if one of the files changes.
func installOnce(t *testing.T, install func(dir string), files ...string) string {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	digest := sha256.Sum256([]byte(mustRun(t, append([]string{"cat"}, files...)...)))
	dir := filepath.Join(cache, "starling-clients", hex.EncodeToString(digest[:8]))
	if _, err := os.Stat(dir + "/installed"); err != nil {
		mustRun(t, "mkdir", "-p", dir)
		install(dir)
		mustRun(t, "touch", dir+"/installed")
	}
	return dir
}

// installLibraries installs the libraries for Python and Node.js, and makes python and node find them.
func installLibraries(t *testing.T) {
	t.Helper()
	python := installOnce(t, func(dir string) {
		mustRun(t, "python3", "-m", "venv", dir)
		mustRun(t, dir+"/bin/pip", "install", "-r", "requirements.txt")
	}, "requirements.txt")
	node := installOnce(t, func(dir string) {
		mustRun(t, "cp", "package.json", dir)
		mustRun(t, "npm", "install", "--no-audit", "--prefix", dir)
	}, "package.json")
	t.Setenv("PATH", python+"/bin:"+os.Getenv("PATH"))
	t.Setenv("NODE_PATH", node+"/node_modules")
	t.Setenv("PYTHONDONTWRITEBYTECODE", "1")
}

// installJava compiles a class, and returns the command that runs it with the given options of the JVM.
func installJava(t *testing.T, class string, options ...string) []string {
	t.Helper()
	dir := installOnce(t, func(dir string) {
		mustRun(t, "mvn", "-q", "-B", "-P", class, "dependency:copy-dependencies", "-DoutputDirectory="+dir)
		mustRun(t, "javac", "-cp", dir+"/*", "-d", dir, class+".java")
	}, "pom.xml", class+".java")
	java := []string{"java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", dir + ":" + dir + "/*"}
	return slices.Concat(java, options, []string{class})
}

// listPrograms returns the commands of the programs that work in a mode, by name. See [script.runRound] for their protocol.
func listPrograms(t *testing.T, mode string, addresses ...string) map[string][]string {
	t.Helper()
	programs := map[string][]string{}
	add := func(driver []string, names ...string) {
		for _, name := range names {
			programs[name] = slices.Concat(driver, []string{name, mode}, addresses)
		}
	}
	add(installJava(t, "RedissonRounds"), "redisson-maps", "redisson-locks")
	add([]string{"node", "libraries.js"}, "socket.io", "socket.io-sharded")
	if mode == "standalone" {
		add([]string{"node", "libraries.js"}, "bull", "bullmq", "bee-queue", "bottleneck")
		add([]string{"python", "libraries.py"}, "celery", "rq", "saq", "channels_redis", "python-redis-lock", "django-cacheops")
	}
	return programs
}

// Programs that were written for a single Redis server work in standalone mode, with a URL that names no database.
func TestLibraries(t *testing.T) {
	installLibraries(t)
	c := clustertest.New(t, 3, 3)
	c.Redis = true
	address := c.StartFounders("--redis-mode=standalone", "--partitions=64")[1].Redis
	for _, p := range []struct{ name, interpreter, file string }{
		{"celery", "python", "celery_jobs.py"},
		{"rq", "python", "rq_jobs.py"},
		{"bullmq", "node", "bullmq_jobs.js"},
	} {
		t.Run(p.name, func(t *testing.T) {
			t.Chdir("../../bench/queues")
			t.Setenv("QUEUE", p.name)
			if out := mustRun(t, p.interpreter, p.file, "redis://"+address); !strings.Contains(out, "10 jobs: 10 once, 0 more than once, 0 never") {
				t.Errorf("not every job ran exactly once:\n%s", out)
			}
		})
	}
	programs := listPrograms(t, "standalone", address)
	for _, name := range []string{"bull", "bee-queue", "bottleneck", "saq", "channels_redis", "python-redis-lock", "django-cacheops"} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), clustertest.Timeout)
			defer cancel()
			if err := startScript(ctx, t, programs[name]...).runRound(0); err != nil {
				t.Error(err)
			}
		})
	}
}
