//go:build e2e

package redisimport

import (
	"net"
	"os/exec"
	"strings"
	"testing"
)

func TestImportFromRedisServer(t *testing.T) {
	version, err := exec.CommandContext(t.Context(), "redis-server", "--version").Output()
	if err != nil || strings.Contains(string(version), " v=5.") || strings.Contains(string(version), " v=6.") {
		t.Skip("needs redis-server 7 or later")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	hostPort := listener.Addr().String()
	_, port, _ := net.SplitHostPort(hostPort)
	listener.Close()
	server := exec.CommandContext(t.Context(), "redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", t.TempDir())
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Wait() }) // the test's context has killed it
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
}
