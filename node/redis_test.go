package node

import (
	"strings"
	"testing"
)

// The Redis metrics count every command, but only the failures that the cluster caused.
func TestRedisMetrics(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	redis(t, nodes[0], "SET k word")
	redis(t, nodes[0], "GET k")
	redis(t, nodes[0], "INCR k") // the client's mistake
	for _, n := range nodes[1:] {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
	reply := redis(t, nodes[0], "GET k")
	code, _, _ := strings.Cut(strings.TrimPrefix(reply, "-"), " ")

	metrics := scrape(t, nodes[0], "starling_redis_connections 0\n").body
	for _, line := range []string{"starling_redis_commands_total 4", `starling_redis_failures_total{code="` + code + `"} 1`} {
		if !strings.Contains(metrics, "\n"+line+"\n") {
			t.Errorf("after the reply %q, the metrics lack %s", reply, line)
		}
	}
	for line := range strings.Lines(metrics) {
		if strings.HasPrefix(line, "starling_redis_failures_total") && !strings.Contains(line, code) && !strings.HasSuffix(line, " 0\n") {
			t.Errorf("unexpected failure: %s", line)
		}
	}
}
