//go:build clients

package clients

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func TestMain(m *testing.M) { os.Exit(clustertest.Main(m, "../..")) }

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

// installLibraries installs the latest libraries, unless they are cached, and makes python and node find them.
func installLibraries(t *testing.T) {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(cache, "starling-clients")
	if _, err := os.Stat(dir + "/package-lock.json"); err != nil {
		mustRun(t, "python3", "-m", "venv", dir+"/venv")
		mustRun(t, dir+"/venv/bin/pip", "install", "redis", "celery", "rq", "saq", "channels_redis", "python-redis-lock", "django-cacheops",
			"packaging") // Celery needs packaging without declaring it
		mustRun(t, "npm", "install", "--prefix", dir, "ioredis", "bullmq", "bull", "bee-queue", "bottleneck")
	}
	t.Setenv("PATH", dir+"/venv/bin:"+os.Getenv("PATH"))
	t.Setenv("NODE_PATH", dir+"/node_modules")
	t.Setenv("PYTHONPYCACHEPREFIX", dir+"/bytecode")
}

// Programs that were written for a single Redis server work in standalone mode, with a URL that names no database.
func TestLibraries(t *testing.T) {
	installLibraries(t)
	c := clustertest.New(t, 3, 3)
	c.Redis = true
	url := "redis://" + c.StartFounders("--redis-mode=standalone", "--partitions=64")[1].Redis
	for _, p := range []struct{ name, interpreter, file string }{
		{"celery", "python", "celery_jobs.py"},
		{"rq", "python", "rq_jobs.py"},
		{"bullmq", "node", "bullmq_jobs.js"},
	} {
		t.Run(p.name, func(t *testing.T) {
			t.Chdir("../../bench/queues")
			t.Setenv("QUEUE", p.name)
			if out := mustRun(t, p.interpreter, p.file, url); !strings.Contains(out, "10 jobs: 10 once, 0 more than once, 0 never") {
				t.Errorf("not every job ran exactly once:\n%s", out)
			}
		})
	}
	for _, name := range []string{"bull", "bee-queue", "bottleneck"} {
		t.Run(name, func(t *testing.T) { mustRun(t, "node", "libraries.js", name, url) })
	}
	for _, name := range []string{"saq", "channels_redis", "python-redis-lock", "django-cacheops"} {
		t.Run(name, func(t *testing.T) { mustRun(t, "python", "libraries.py", name, url) })
	}
}
