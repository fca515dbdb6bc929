//go:build e2e

package redisimport

import (
	"net"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

func findFreePort(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	_, port, _ := net.SplitHostPort(listener.Addr().String())
	return port
}

// startRedis starts a Redis server, and returns its address.
func startRedis(t *testing.T, flags ...string) string {
	t.Helper()
	version, err := exec.CommandContext(t.Context(), "redis-server", "--version").Output()
	if err != nil || strings.Contains(string(version), " v=5.") || strings.Contains(string(version), " v=6.") {
		t.Skip("needs redis-server 7 or later")
	}
	port := findFreePort(t)
	server := exec.CommandContext(t.Context(), "redis-server",
		append(flags, "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", t.TempDir())...)
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Wait() }) // the test's context has killed it
	return "127.0.0.1:" + port
}

func TestImportFromRedisServer(t *testing.T) {
	hostPort := startRedis(t)
	source, target := openDatabase(t, hostPort, 0), openDatabase(t, startNode(t), 0)

	// The import must work for a user who cannot write.
	source.run("ACL SETUSER reader on >hunter2 ~* +@read +@connection +info")
	source.address.User, source.address.Password = "reader", "hunter2"
	checkAllTypes(t, source, target)

	openDatabase(t, hostPort, 3).run("SET elsewhere v")
	source.run("FLUSHDB", "SET small v", "SETRANGE large 2000000 v", "RPUSH list"+repeatItem("e%d")+" "+strings.Repeat("v", 2<<20))
	r, err := runImport(t, Config{Source: source.address, Target: target.address})
	if err == nil || r.Copied != 1 || r.Failed != 2 || len(r.Notes) != 1 || target.run("EXISTS large list") != "0" {
		t.Errorf("got %+v, %v; want two keys over the limit, no partial copy, and a note on database 3", r, err)
	}

	target.run("SET large old", "RPUSH list old")
	source.run("SET far v EXAT 253402300799", "HSET count n 1152921504606846976", "ZADD score 1.7976931348623157e308 m")
	r, err = runImport(t, Config{Source: source.address, Target: target.address, Replace: true, KeepExtra: true})
	if err == nil || r.Different != 3 || len(r.Notes) != 3 || target.run("GET large")+target.run("LINDEX list 0") != "oldold" ||
		!slices.Contains(r.Failures, base.Failure{Key: "score", Error: errLargestScore.Error()}) {
		t.Errorf("got %+v, %v; want the old values to be kept, two more notes, and the reason for the score", r, err)
	}
}
