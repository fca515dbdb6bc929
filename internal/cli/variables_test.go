package cli

import (
	"strings"
	"testing"
)

func TestMisspeltVariablesAreNamed(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, want := range map[string]string{
		"STARLING_SEED":      "did you mean STARLING_SEEDS?",
		"STARLING_DEFAULTN":  "did you mean STARLING_DEFAULT_N?",
		"STARLING_DIRECTORY": "did you mean STARLING_DIR?",
		"STARLING_LISTNE":    "did you mean STARLING_LISTEN?",
		"STARLING_SHIP":      "STARLING_SHIP is no setting of this program\"",
		// Kubernetes sets these beside a service named starling.
		"STARLING_SERVICE_HOST": "", "STARLING_PORT_8701_TCP_ADDR": "", "STARLING_PEER_SERVICE_PORT_GOSSIP": "",
		"STARLING_ENDPOINT": "", "STARLINGS": "",
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, "x")
			_, r := parseServe(t, "--name=n", "--dir=/d", "--secret-file="+writeFile(t, "secret", testSecret))
			if warned := strings.Contains(r.err, "is no setting"); warned != (want != "") || !strings.Contains(r.err, want) {
				t.Errorf("%s, want %q", r.err, want)
			}
		})
	}
	t.Setenv("STARLING_SEED", "box1:9001")
	if cfg, r := parseServe(t); cfg != nil {
		t.Errorf("a node that was to join a cluster makes one: %+v", r)
	}
}
