//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestRegistry runs the example of docs/documents.md while nodes are killed and paused. Its calls race for one address, change
// addresses, update one profile, and update a user who is being erased. testdata/registry_races.py checks the results.
func TestRegistry(t *testing.T) {
	requirePrograms(t, "python3")
	python := installPythonClient(t)
	cluster := clustertest.New(t, 4, 4) // so that some requests reach a node that is not a replica
	nodes := cluster.StartFounders()
	var erasureRequests atomic.Int32
	proxy := httptest.NewServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		if strings.HasPrefix(r.In.URL.Path, "/v1/kv/") || r.In.URL.Path == "/v1/batch" {
			erasureRequests.Add(1)
		}
		r.SetURL(&url.URL{Scheme: "http", Host: nodes[0].Listen})
	}})
	defer proxy.Close()

	rounds := trials.Of(20)
	ctx, cancel := context.WithTimeout(t.Context(), time.Duration(2+rounds)*clustertest.Timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, python, "-B", "testdata/registry_races.py",
		strings.Join(cluster.Endpoints(), ","), proxy.URL, fmt.Sprint(trials.Of(1000)))
	cmd.Env, cmd.Stderr = append(cmd.Environ(), "PYTHONPATH="+root+"/docs/examples/python"), t.Output()
	stdin, inErr := cmd.StdinPipe()
	stdout, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	if _, err := bufio.NewReader(stdout).ReadString('\n'); err != nil {
		t.Fatal("the races did not start:", cmd.Wait())
	}
	if n := erasureRequests.Load(); n == 0 || n > 3 {
		t.Errorf("erasing a user with 600 events took %d requests, want 1 to 3", n)
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	for round := uint64(0); len(exited) == 0; round++ { // the faults go on until the last race, however slow the machine is
		if round == rounds {
			stdin.Close()
		}
		injectShopFault(t, nodes, round)
	}
	if err := <-exited; err != nil {
		t.Error("the races have failed:", err)
	}
}

func TestGuideShowsRegistry(t *testing.T) {
	shown := regexp.MustCompile("(?s)```python\n(.*?)```").FindStringSubmatch(readRepositoryFile(t, "docs/documents.md"))[1]
	source, _, _ := strings.Cut(readRepositoryFile(t, "docs/examples/python/registry.py"), "\n\ndef main(")
	if _, code, _ := strings.Cut(source, "BUCKET ="); shown != "BUCKET ="+code {
		t.Error("docs/documents.md differs from registry.py: copy the code from BUCKET up to main")
	}
	if lines := strings.Count(source, "\n"); lines > 50 {
		t.Errorf("the registry has %d lines with its imports, want at most 50", lines)
	}
}
