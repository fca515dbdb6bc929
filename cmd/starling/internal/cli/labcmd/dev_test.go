package labcmd

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

func TestDevPrinter(t *testing.T) {
	event := func(kind string, i int) devcluster.Event {
		return devcluster.Event{
			Kind: kind, Name: fmt.Sprintf("n%d", i), PID: 4710 + i, Client: fmt.Sprintf("http://127.0.0.1:970%d", i),
			Admin: fmt.Sprintf("http://127.0.0.1:980%d", i), Log: fmt.Sprintf("/tmp/dev/n%d/log", i),
			Redis: fmt.Sprintf("127.0.0.1:1010%d", i),
		}
	}
	killed, failed, asked := event(devcluster.EventExited, 1), event(devcluster.EventExited, 2), event(devcluster.EventExited, 1)
	killed.ExitStatus, asked.ExitStatus, asked.Expected = "signal: killed", "signal: terminated", true
	failed.ExitStatus, failed.Output = "exit status 1", []string{"one", "two"}
	var out strings.Builder
	p := devPrinter{out: &out, nodes: 2, portBase: 9700, command: "./starling", allReady: make(chan struct{})}
	p.workspace.Path = "/tmp/dev"
	for _, e := range []devcluster.Event{
		event(devcluster.EventReady, 1), event(devcluster.EventReady, 2), killed, event(devcluster.EventReady, 1), failed, asked,
	} {
		p.printEvent(e)
	}
	const want = `n1   pid 4711     http://127.0.0.1:9701  admin http://127.0.0.1:9801  redis 127.0.0.1:10101  log /tmp/dev/n1/log
n2   pid 4712     http://127.0.0.1:9702  admin http://127.0.0.1:9802  redis 127.0.0.1:10102  log /tmp/dev/n2/log
ready: Ctrl-C stops the cluster and deletes its data, which --dir would keep
in another terminal: ./starling put notes/first hello --endpoint http://127.0.0.1:9701
for commands that need the cluster secret: export STARLING_SECRET_FILE=/tmp/dev/secret
in a browser: the console is at http://127.0.0.1:9801/, and at every other admin address
n1   pid 4711     exited: signal: killed; to restart it: starling dev restart n1 --port-base 9700
n1   pid 4711     http://127.0.0.1:9701  admin http://127.0.0.1:9801  redis 127.0.0.1:10101  log /tmp/dev/n1/log
n2   pid 4712     exited: exit status 1; to restart it: starling dev restart n2 --port-base 9700
     | one
     | two
n1   pid 4711     exited: signal: terminated
`
	if out.String() != want {
		t.Errorf("got\n%s\nwant\n%s", &out, want)
	}
}

func TestListsOfNodes(t *testing.T) {
	for _, typed := range []string{"n1,n2", "n1 n2", "n1, n2", "n1 , n2,", "N1;N2", "n1,n2,n1", "n1,\u00a0n2\r"} {
		if args := strings.Split(typed, " "); fmt.Sprint(splitNames(args...)) != "[n1 n2]" || looksLikeSeveralGroups(args) {
			t.Errorf("%q is not read as the group of n1 and n2", typed)
		}
	}
	for _, typed := range []string{"n1,n2 n3", "n1 n2,n3", "n1,n2;n3,n4", "n1,n2 | n3"} {
		if !looksLikeSeveralGroups(strings.Split(typed, " ")) {
			t.Errorf("%q is read as one group", typed)
		}
	}
}

func TestAwaitGossip(t *testing.T) {
	var polls atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = fmt.Fprintf(w, `{"nodes": [{"name": "n1", "alive": true}, {"name": "n2", "alive": %t}]}`, polls.Add(1) >= 3)
	}))
	defer server.Close()
	awaitGossip(t.Context(), []devcontrol.Status{
		{Name: "n1", State: "ready", Client: server.URL, Log: filepath.Join(t.TempDir(), "n1", "log")},
		{Name: "n2", State: "ready"},
		{Name: "n3", State: "paused"},
		{Name: "n4", State: "ready", Fault: devcontrol.Fault{Side: 1}},
		{Name: "n21", State: "ready", Cluster: devcluster.West},
	})
	if got := polls.Load(); got != 3 {
		t.Errorf("n1 was polled %d times, want 3: until it sees n2, the only node that it can reach", got)
	}
}
