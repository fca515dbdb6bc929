//go:build e2e

package cli

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"math/big"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// nodeProcess is a real node in a child process, with a reader for its log.
type nodeProcess struct {
	*exec.Cmd

	devcluster.Node

	t   *testing.T
	dir string
	log *bufio.Scanner
}

// startNodeProcess starts a node and waits until it is ready. The node writes its log to the file out, and
// the test reads the log from the given reader.
func startNodeProcess(t *testing.T, in io.Reader, out *os.File, attributes *syscall.SysProcAttr, args ...string) *nodeProcess {
	t.Helper()
	n := devcluster.Plan{Nodes: 1, PortBase: clustertest.FreePortBase(t, 1)}.AllNodes()[0]
	s := &nodeProcess{Node: n, t: t, dir: t.TempDir(), log: bufio.NewScanner(in)}
	s.Cmd = exec.CommandContext(t.Context(), os.Args[0], append([]string{
		"serve", "--bootstrap", "--name=n1", "--dir=" + s.dir,
		"--listen=" + n.Listen, "--admin=" + n.Admin, "--peer=" + n.Peer, "--gossip=" + n.Gossip,
	}, args...)...)
	s.Env = append(os.Environ(), roleVar+"=real", base.SecretVariable+"="+testSecret)
	s.Stdin, s.Stderr, s.SysProcAttr = out, out, attributes
	hangups := make(chan os.Signal, 1)
	// Under nohup, SIGHUP is ignored, and the child would inherit that. Installing a handler here prevents
	// it.
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	if err := errors.Join(s.Start(), out.Close()); err != nil {
		t.Fatal(err)
	}
	s.awaitLog(`"ready`)
	return s
}

func (s *nodeProcess) awaitLog(what string) {
	s.t.Helper()
	var last string
	for s.log.Scan() {
		if last = s.log.Text(); strings.Contains(last, what) {
			return
		}
	}
	s.t.Fatalf("the node never logged %s; last line %s: %v", what, last, s.log.Err())
}

func (s *nodeProcess) signal(signals ...os.Signal) {
	s.t.Helper()
	for _, one := range signals {
		if err := s.Process.Signal(one); err != nil {
			s.t.Fatal(one, err)
		}
	}
}

// awaitCleanExit waits for the process to exit, and checks that the node closed its store.
func (s *nodeProcess) awaitCleanExit() {
	s.t.Helper()
	err := s.Wait()
	if _, open := os.Stat(filepath.Join(s.dir, "engine", "CLOSED")); err != nil || open != nil {
		s.t.Errorf("the node ended with %v, and its store: %v", err, open)
	}
}

// A node survives SIGHUP and a closed log pipe. It shuts down cleanly even if it gets SIGTERM twice.
func TestServeSurvivesSignals(t *testing.T) {
	in, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	s := startNodeProcess(t, in, out, nil)
	for range 2 {
		s.signal(syscall.SIGHUP)
		s.awaitLog("ignoring SIGHUP")
	}
	if err := in.Close(); err != nil {
		t.Fatal(err)
	}
	s.signal(syscall.SIGTERM, syscall.SIGTERM, syscall.SIGHUP)
	s.awaitCleanExit()
}

// A node keeps serving requests during the shutdown delay, because a load balancer needs time to notice that
// it is stopping.
func TestServeDelaysShutdown(t *testing.T) {
	in, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	s := startNodeProcess(t, in, out, nil, "--shutdown-delay=1h")
	s.signal(syscall.SIGTERM)
	s.awaitLog("shutdown delay")
	if r := starlingIn(t.Context(), &base.Env{}, "put", "carts/ann", "milk", "--endpoint="+s.Listen); r.code != 0 {
		t.Errorf("a write during the delay: %+v", r)
	}
	s.signal(syscall.SIGKILL)
	_ = s.Wait()
}

// systemd must restart a node after a crash, but not after a mistake in its configuration.
func TestUnitRestartsOnlyAfterCrashes(t *testing.T) {
	unit, err := os.ReadFile(filepath.Join("..", "..", "..", "..", "deploy", "starling.service"))
	if err != nil {
		t.Fatal(err)
	}
	var noRestart []string
	for line := range strings.Lines(string(unit)) {
		switch key, value, _ := strings.Cut(strings.TrimSpace(line), "="); key {
		case "Environment":
			name, value, _ := strings.Cut(value, "=")
			t.Setenv(name, value)
		case "RestartPreventExitStatus":
			noRestart = append(noRestart, strings.Fields(value)...)
		case "LimitCORE":
			if err := syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{}); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, r := parseServe(t, "--default-r=most"); !slices.Contains(noRestart, strconv.Itoa(r.code)) {
		t.Errorf("systemd restarts a node with a bad setting: %+v", r)
	}

	in, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	s := startNodeProcess(t, in, out, nil)
	s.signal(syscall.SIGBUS) // on SIGBUS, the Go runtime ends the process as it does after a panic
	_, _ = io.Copy(io.Discard, in)
	if err := s.Wait(); err == nil || slices.Contains(noRestart, strconv.Itoa(s.ProcessState.ExitCode())) {
		t.Errorf("systemd does not restart a node that ends with: %v", err)
	}
}

// writeCertificateFiles writes a certificate that is valid only for localhost, its key, and the private CA
// that signed it. It returns the three paths.
func writeCertificateFiles(t *testing.T) (certificate, key, house string) {
	t.Helper()
	authority, err := secret.NewAuthority([]byte(strings.Repeat("h", secret.MinBytes)))
	if err != nil {
		t.Fatal(err)
	}
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	signed, err := authority.Sign(secret.Leaf{
		Serial: big.NewInt(2), Name: "n1", Hosts: []string{"localhost"}, From: time.Now().Add(-time.Hour), Until: time.Now().Add(24 * time.Hour),
	}, private.Public())
	if err != nil {
		t.Fatal(err)
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		t.Fatal(err)
	}
	file := func(name, kind string, b []byte) string {
		return writeFile(t, name, string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: b})))
	}
	house = file("house.pem", "CERTIFICATE", authority.Certificate.Raw)
	return file("cert.pem", "CERTIFICATE", signed), file("key.pem", "PRIVATE KEY", encoded), house
}

// A node may have a certificate from a private CA that covers only its client-facing name. Commands on the
// same machine must still reach its admin port.
func TestAdminPortWithCustomCertificate(t *testing.T) {
	certificate, key, house := writeCertificateFiles(t)
	in, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	s := startNodeProcess(t, in, out, nil, "--access=closed", "--tls-cert="+certificate, "--tls-key="+key)
	defer func() {
		s.signal(syscall.SIGTERM)
		s.awaitCleanExit()
	}()
	known := writeFile(t, "secret", testSecret)
	address := s.Listen
	named := strings.Replace(address, "127.0.0.1", "localhost", 1)
	made := starling(t, "", "token", "create", "--role=admin", "--endpoint", address, "--secret-file", known)
	token := writeFile(t, "token", made.out)
	for _, c := range []struct {
		args []string
		says string // expected error text; empty if the command must succeed
	}{
		{[]string{"repair", "--endpoint", address, "--secret-file", known}, ""},
		{[]string{"repair", "--endpoint", named, "--secret-file", known, "--ca", house}, ""},
		{[]string{"repair", "--endpoint", named, "--token-file", token, "--ca", house}, ""},
		{[]string{"put", "carts/ann", "milk", "--endpoint", named, "--secret-file", known, "--ca", house}, ""},
		{[]string{"repair", "--endpoint", address, "--token-file", token, "--ca", house}, "use a host name from the node's certificate"},
		{[]string{"get", "carts/ann", "--attempts=1", "--endpoint", address, "--token-file", token, "--ca", house}, "use a host name"},
		{[]string{"get", "carts/ann", "--attempts=1", "--endpoint", named, "--secret-file", known}, "the CA that signed it"},
	} {
		if r := starling(t, "", c.args...); (r.code == 0) != (c.says == "") || !strings.Contains(r.err, c.says) {
			t.Errorf("%v: %+v, want %q", c.args, r, c.says)
		}
	}
}
