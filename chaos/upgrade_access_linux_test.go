//go:build e2e

package chaos

import (
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func requireDoctorSays(c *clustertest.Cluster, n *clustertest.Node, want string) {
	c.T.Helper()
	if out, _ := c.CLI(n.Listen, "doctor", "--secret-file="+filepath.Join(c.Dir, "secret")); !strings.Contains(out, want) {
		c.T.Fatalf("the doctor does not say %q:\n%s", want, out)
	}
}

// TestUpgradeRefusesStrangers follows a cluster with default settings through the upgrade, as a client on another machine sees it.
func TestUpgradeRefusesStrangers(t *testing.T) {
	previous := findPreviousRelease(t)
	if !runIsolated(t) {
		return
	}
	c := newTestNetwork(t, founders).newCluster()
	c.Program, c.IsOpen = previous, false
	nodes := c.StartFounders(longTimeout, "--partitions=16")
	awaitStable(nodes)
	upgraded, old, secret := nodes[0], nodes[1], "--secret-file="+filepath.Join(c.Dir, "secret")
	expect := func(address, path string, want int) {
		t.Helper()
		if status, text := clustertest.Send(http.MethodGet, address, path, ""); status != want {
			t.Fatalf("%s%s: got %d, want %d: %s", address, path, status, want, text)
		}
	}
	c.MustCLI(old.Listen, "put", "sessions/ann", "private")
	requireDoctorSays(c, old, "WARN  other machines can reach n1 n2 n3 without a token")

	(&mixedCluster{Cluster: c, nodes: nodes}).restartAs(clustertest.Binary, upgraded)
	expect(upgraded.Listen, "/v1/kv/sessions/ann", http.StatusForbidden)
	expect(upgraded.Admin, "/metrics", http.StatusForbidden)
	expect(old.Listen, "/v1/kv/sessions/ann", http.StatusOK)
	requireDoctorSays(c, upgraded, "WARN  other machines can reach")

	// The node's own machine needs no token, and other machines get by with one.
	get := []string{clustertest.Binary, "get", "sessions/ann", "--endpoint=" + upgraded.Listen}
	if out, err := c.Run(append(c.Prefix(upgraded.Slot), get...)...); err != nil {
		t.Fatalf("on the node's machine: %v\n%s", err, out)
	}
	token, _ := c.CLI(upgraded.Listen, "token", "create", "--role=read", secret)
	ca, _ := c.Run(clustertest.Binary, "ca", secret)
	for name, text := range map[string]string{"token": regexp.MustCompile(`st_\S+`).FindString(token), "ca.pem": ca} {
		if err := os.WriteFile(filepath.Join(c.Dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	c.MustCLI(upgraded.Listen, "get", "sessions/ann", "--ca="+filepath.Join(c.Dir, "ca.pem"), "--token-file="+filepath.Join(c.Dir, "token"))

	c.MustCLI(old.Listen, "access", "open", secret)
	expect(upgraded.Listen, "/v1/kv/sessions/ann", http.StatusOK)
	expect(upgraded.Admin, "/metrics", http.StatusOK)
	requireDoctorSays(c, old, "the cluster was opened")
}

// TestUpgradeDoctorChecksOwnMachine covers a node that listens as in the container image, and a secret file that 0.9 refuses.
func TestUpgradeDoctorChecksOwnMachine(t *testing.T) {
	previous := findPreviousRelease(t)
	if !runIsolated(t) {
		return
	}
	newTestNetwork(t, 1)
	c := clustertest.New(t, 1, 1)
	c.Program = previous
	n := c.StartFounders("--partitions=16", "--default-n=1")[0]
	requireDoctorSays(c, n, "the nodes listen only on loopback")

	n.Flags = append(n.Flags, "--listen="+strings.Replace(n.Listen, "127.0.0.1", "0.0.0.0", 1))
	n.Restart()
	requireDoctorSays(c, n, "WARN  other machines can reach n1")

	if err := os.Chmod(filepath.Join(c.Dir, "secret"), 0o644); err != nil {
		t.Fatal(err)
	}
	requireDoctorSays(c, n, "chmod o-rw")
}
