package cli

import (
	"os"
	"strings"
	"testing"
)

func TestChaosRefusesBadFlags(t *testing.T) {
	const cluster = "--cluster=127.0.0.1:1 "
	for flags, want := range map[string]string{
		"--faults=kil":                     "choose from layout, kill",
		"--faults=restart-empty+cut":       "combine only with",
		"--nodes=2":                        "use 3 to 15",
		"--rate=0":                         "use 1 or more",
		"--redis-rate=-1":                  "use 0 or more",
		"--hold=1s,-1s":                    "negative",
		"--port-base=65500":                "--port-base 65500",
		"--homes":                          "name it with --cluster",
		cluster + "--faults=kill":          "need both --script",
		cluster + "--script=" + os.DevNull: "need both --script",
		cluster + "--count=3":              "use --duration",
	} {
		if r := starling(t, "", strings.Fields("chaos "+flags)...); r.code != ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%s: %+v", flags, r)
		}
	}
}
