//go:build clients

package clients

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

const maxSentinelPause = 15 * time.Second

// installSentinelLibraries installs the libraries and compiles the Java client, unless they are cached.
func installSentinelLibraries(t *testing.T) {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(cache, "starling-clients", "sentinel")
	if _, err := os.Stat(dir + "/package-lock.json"); err != nil {
		mustRun(t, "mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory="+dir+"/jars")
		mustRun(t, "npm", "install", "--prefix", dir, "@redis/client")
	}
	t.Setenv("NODE_PATH", dir+"/node_modules")
	t.Setenv("CLASSPATH", dir+":"+dir+"/jars/*")
	source, err := os.Stat("Failover.java")
	if err != nil {
		t.Fatal(err)
	}
	if class, err := os.Stat(dir + "/Failover.class"); err != nil || class.ModTime().Before(source.ModTime()) {
		mustRun(t, "javac", "-d", dir, source.Name())
	}
}

// The libraries that depend on Sentinel's events continue after two failures of the master. The first master is also their first Sentinel.
func TestSentinelClients(t *testing.T) {
	installSentinelLibraries(t)
	for port, access := range map[string]string{"redis-port": "open", "sentinel-port": "closed"} {
		t.Run(port, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute) // ends a library that hangs
			defer cancel()
			c := clustertest.New(t, 3, 3)
			c.Sentinel = port == "sentinel-port"
			d := startRedisNodes(t, c, "standalone", access)
			d.movePrimaryFirst(t)
			loads := []*load{{t: t, name: "node-redis", client: startScript(ctx, t, d, "node", "noderedis.js")}} //nolint:prealloc // only three
			for _, name := range []string{"lettuce", "jedis"} {
				java := startScript(ctx, t, d, "java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dlibrary="+name, "Failover")
				loads = append(loads, &load{t: t, name: name, client: java})
			}
			for _, fault := range []string{"freeze", "kill"} {
				checkMasterFault(ctx, t, d, loads, fault)
			}
		})
	}
}

//nolint:contextcheck // the helpers use the test's context
func checkMasterFault(ctx context.Context, t *testing.T, d *deployment, loads []*load, fault string) {
	t.Helper()
	d.movePrimaryFirst(t)
	for _, l := range loads {
		l.awaitRound(ctx)
	}
	t.Log(fault, d.nodes[0].Name)
	repair := injectFault(t, d.nodes[0], fault)
	var running sync.WaitGroup
	for _, l := range loads {
		running.Go(func() { l.measurePause(ctx, maxSentinelPause) })
	}
	_ = deadline.Sleep(ctx, faultDuration)
	repair()
	running.Wait()
	for _, l := range loads {
		l.checkScan(ctx)
	}
}
