//go:build e2e

package replay

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// startOracle starts a redis-server that ends with the test.
func startOracle(t *testing.T) *Oracle {
	t.Helper()
	if _, err := exec.LookPath("redis-server"); err != nil {
		t.Skip("needs redis-server 7 or later")
	}
	dir, port := t.TempDir(), strconv.Itoa(clustertest.FreePortBase(t, 1)+1)
	cmd := exec.Command("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", dir, "--enable-debug-command", "local")
	server, err := devcluster.StartProcess(cmd, dir+"/log", nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { server.Signal(os.Kill); server.Wait() })
	// The oracle erases data, so it connects only once the log shows that the port belongs to this server.
	clustertest.Await(t, "redis-server is ready", func() bool {
		log := strings.Join(server.LogTail(10), "\n")
		if !server.Running() {
			t.Fatalf("redis-server, which must be version 7 or later, has exited:\n%s", log)
		}
		return strings.Contains(log, "Ready to accept connections")
	})
	socket, err := net.Dial("tcp", "127.0.0.1:"+port)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	return NewOracle(socket)
}

// TestCheck gives the checker pairs of histories that differ in one place, marked by %s. An operation has its begin and end
// in tens of seconds, a command, and a reply in RESP or "?". "+" orders it after the previous one, and "!" guards it by WATCH.
func TestCheck(t *testing.T) {
	oracle := startOracle(t)
	for _, c := range []struct{ name, history, legal, illegal string }{
		{"stale read", "02 INCR k = :1; %s GET k = $-1", "14", "34"},
		{"lost update", "03 INCR k = :%s; 14 INCR k = :1", "2", "1"},
		{"late unknown write", "01 INCR k = ?; 23 GET k = $-1; 45 INCR k = :%s", "2", "3"},
		{"undone unknown write", "01 INCR k = ?; 23 EXISTS k = :%s; 45 EXISTS k = :0", "0", "1"},
		{"refused write", "01 INCR k = -%s; 23 EXISTS k = :1", "TIMEOUT", "TRYAGAIN"},
		{"torn read", "03 SADD k a b = :2; 12 SMEMBERS k = %s", "*2 $1 b $1 a", "*1 $1 a"},
		{"random pop", "01 SADD k a b = :2; 23 SPOP k = $1 b; 45 SPOP k = $1 %s", "a", "b"},
		{"unknown pop", "01 SADD k a b = :2; 23 SPOP k = ?; 45 SMEMBERS k = %s", "*1 $1 b", "*0"},
		{"sample", "01 SADD k a b = :2; 23 SRANDMEMBER k %s = *2 $1 a $1 a", "-2", "2"},
		{"entry IDs", "01 XADD k * f v = $3 5-0; 23 XADD k * f v = $3 %s", "5-1", "4-0"},
		{"unknown entry", "01 XADD k * f v = ?; 23 XLEN k = :%s", "1", "2"},
		{"late expiry", "01 SET k v PX $short = +OK; 23 EXISTS k = :%s", "0", "1"},
		{"early expiry", "01 SET k v EX $long = +OK; 23 EXISTS k = :%s", "1", "0"},
		{"wrong TTL", "02 SET k v PX $short = +OK; 13 TTL k = :%s", "1", "60"},
		{"order in a pipeline", "05 INCR k = :1; 05%s INCR l = :1; 12 EXISTS l = :1; 34 EXISTS k = :0", "", "+"},
		{"watch", "01 WATCH k = +OK; 23 INCR %s = :1; 45! SET k v = +OK", "l", "k"},
	} {
		for variant, want := range map[string]linear.Result{c.legal: linear.Legal, c.illegal: linear.Illegal} {
			got, report, err := parseHistory(t, fmt.Sprintf(c.history, variant)).Check(oracle)
			if got != want || err != nil {
				t.Errorf("%s with %q: got result %d and error %v, want %d\n%s", c.name, variant, got, err, want, report)
			}
		}
	}
}

func parseHistory(t *testing.T, text string) *History {
	t.Helper()
	h, zero := NewHistory(Keys{Names: []string{"k", "l"}}, 1), time.Now()
	at := func(digit byte) time.Time { return zero.Add(time.Duration(digit-'0') * 10 * time.Second) }
	for line := range strings.SplitSeq(text, "; ") {
		times, rest, _ := strings.Cut(line, " ")
		request, reply, _ := strings.Cut(rest, " = ")
		o := &operation{begin: at(times[0]), end: at(times[1]), commands: h.generator.expandAll(request, false, "k")}
		if key, ok := strings.CutPrefix(request, "WATCH "); ok {
			o.commands, o.watches = nil, key
		}
		switch times[2:] {
		case "+":
			o.after = h.operations[len(h.operations)-1]
		case "!":
			o.guard = h.operations[0]
		}
		if reply != "?" {
			replies, err := linear.NewConn(struct {
				io.Reader
				io.Writer
			}{bytes.NewBufferString(strings.ReplaceAll(reply+" ", " ", "\r\n")), io.Discard}).Pipeline(nil)
			if err != nil {
				t.Fatal(err)
			}
			o.setReplies(replies)
		}
		h.record(o)
	}
	return h
}
