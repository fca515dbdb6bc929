package cli

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node"
)

// Each kind of failure has the right exit code, and a one-line message that helps to fix it.
func TestErrors(t *testing.T) {
	f := newFakeCluster(t, 1)
	const nobody, one = "--endpoint=http://127.0.0.1:1", "--attempts=1"
	tests := []struct {
		args   []string
		fault  int // HTTP status to inject into every request for a key; 0 for none
		code   int
		remedy string
	}{
		{[]string{"frobnicate"}, 0, base.ExitUsage, "frobnicate"},
		{[]string{"get"}, 0, base.ExitUsage, "<key>"},
		{[]string{"get", "carts"}, 0, base.ExitUsage, "BUCKET/KEY"},
		{[]string{"get", "my carts/ann"}, 0, base.ExitUsage, "letters, digits"},
		{[]string{"get", "carts/"}, 0, base.ExitUsage, "the key is empty"},
		{[]string{"put", "carts/ann"}, 0, base.ExitUsage, "--file"},
		{[]string{"put", "carts/ann", "v", "--file=/etc/hosts"}, 0, base.ExitUsage, "give the value exactly once"},
		{[]string{"put", "carts/ann", "v", "--write-id=7"}, 0, base.ExitUsage, "UUID of version 7"},
		{[]string{"get", "carts/ann", "-o", "xml"}, 0, base.ExitUsage, "table"},
		{[]string{"get", "carts/ann", "--endpoint=localhost"}, 0, base.ExitUsage, "host:port"},
		{[]string{"get", "carts/ann", "--timeout=5 m"}, 0, base.ExitUsage, "write seconds"},
		{[]string{"get", "carts/ann"}, 400, base.ExitUsage, "400"},
		{[]string{"get", "carts/ann"}, 404, base.ExitUsage, "check that the address leads to Starling"},
		{[]string{"get", "carts/ann"}, 0, base.ExitNotFound, "not_found"},
		{[]string{"delete", "--blind", "carts/ann"}, 428, base.ExitUsage, "428"},
		{[]string{"put", "--blind", "carts/ann", "v", one}, 507, base.ExitUnknown, "write id"},
		{[]string{"put", "--blind", "carts/ann", "v"}, 412, base.ExitFailure, "412"},
		{[]string{"put", "carts/ann", "v"}, 400, base.ExitUsage, "put carts/ann: bad_request"},
		{[]string{"put", "carts/ann", "v", "--meta", "two words=x"}, 0, base.ExitUsage, "use letters"},
		{[]string{"delete", "carts/ann"}, 0, base.ExitNotFound, "delete carts/ann: not_found: the key has no value"},
		{[]string{"get", "carts/ann", nobody, one}, 0, base.ExitNoResponse, "127.0.0.1:1"},
		{[]string{"status", nobody, one}, 0, base.ExitNoResponse, "choose another one with --endpoint"},
		{[]string{"import", t.TempDir(), "--parallel=0"}, 0, base.ExitUsage, "--parallel"},
		{[]string{"verify", t.TempDir(), "--parallel=0"}, 0, base.ExitUsage, "--parallel"},
		{[]string{"import", t.TempDir(), "--bucket=a/b"}, 0, base.ExitUsage, "--bucket"},
		{[]string{"import", "/no/such/directory"}, 0, base.ExitUsage, "/no/such/directory"},
		{[]string{"dev", "--nodes=100", "--dir="}, 0, base.ExitUsage, "--dir: the path is empty"},
		{[]string{"dev", "--nodes=100"}, 0, base.ExitUsage, "use 1 to 99"},
		{[]string{"dev", "--clusters=3"}, 0, base.ExitUsage, "use 1 or 2"},
		{[]string{"dev", "--clusters=2", "--nodes=21"}, 0, base.ExitUsage, "use 1 to 20"},
		{[]string{"dev", "add", "--cluster=north"}, 0, base.ExitUsage, "use east or west"},
		{[]string{"dev", "--latency=80ms"}, 0, base.ExitUsage, "--zones 3"},
		{[]string{"dev", "--zones=3", "--latency=80s"}, 0, base.ExitUsage, "use 0 to 400ms"},
		{[]string{"dev", "--port-base=65500"}, 0, base.ExitUsage, "--port-base"},
	}
	for _, tt := range tests {
		t.Run(strings.Join(tt.args, " "), func(t *testing.T) {
			f.setFault(func(_ string, r *http.Request) int {
				if strings.HasPrefix(r.URL.Path, "/v1/kv/") {
					return tt.fault
				}
				return 0
			})
			r := starling(t, "", tt.args...)
			if r.code != tt.code || !strings.Contains(r.err, tt.remedy) || !strings.HasPrefix(r.err, "starling: ") {
				t.Errorf("exit %d, %q; want %d and %q", r.code, r.err, tt.code, tt.remedy)
			}
			if strings.Count(r.err, "\n") != 1 {
				t.Errorf("more than a line: %q", r.err)
			}
		})
	}
}

func TestHelp(t *testing.T) {
	r := starling(t, "", "--help")
	if r.code != 0 || r.err != "" {
		t.Errorf("exit %d, standard error %q", r.code, r.err)
	}
	checkGolden(t, "help", r.out)
	if alone := starling(t, ""); alone != (result{out: r.out, code: base.ExitUsage}) {
		t.Errorf("without a command: %+v", alone)
	}
	if alone := starling(t, "", "set"); alone.code != base.ExitUsage || !strings.Contains(alone.out, "set add ") {
		t.Errorf("without a command of set: %+v", alone)
	}
	const commands = "dev serve put get delete counter set hash zset expire list status repair quarantine import verify bench chaos"
	for command := range strings.FieldsSeq(commands) {
		if r := starling(t, "", command, "--help"); r.code != 0 || !strings.Contains(r.out, "Examples:\n\n    starling "+command) {
			t.Errorf("help of %s: %+v", command, r)
		}
	}
}

func TestHelpCommand(t *testing.T) {
	for _, command := range []string{"", "put", "cluster", "backup restore", "help"} {
		words := strings.Fields(command)
		got, want := starling(t, "", append([]string{"help"}, words...)...), starling(t, "", append(words, "--help")...)
		if got != want || got.code != 0 || !strings.Contains(got.out, "Usage: starling "+command) {
			t.Errorf("starling help %s: %+v, want %+v", command, got, want)
		}
	}
	if r := starling(t, "", "help", "putt"); r.code != base.ExitUsage || !strings.Contains(r.err, `"put"`) {
		t.Errorf("help for an unknown command: %+v", r)
	}
}

func TestRingSuggestsStatus(t *testing.T) {
	for _, args := range [][]string{{"ring"}, {"ring", "show"}, {"help", "ring"}} {
		r := starling(t, "", args...)
		if r.code != base.ExitUsage || !strings.Contains(r.err, "starling status") || strings.Contains(r.err, "link") {
			t.Errorf("%q: %+v", args, r)
		}
	}
}

func TestVersion(t *testing.T) {
	for _, args := range [][]string{{"version"}, {"--version"}, {"serve", "--version"}} {
		if r := starling(t, "", args...); r.code != 0 || r.err != "" || !strings.HasPrefix(r.out, "starling "+node.Version()+", go") {
			t.Errorf("%q: %+v", args, r)
		}
	}
}

func TestCA(t *testing.T) {
	both := writeFile(t, "secret", testSecret+"\n"+strings.Repeat("6b", 32)+"\n")
	r := starling(t, "", "ca", "--secret-file="+both)
	if n := strings.Count(r.out, "BEGIN CERTIFICATE"); n != 2 || r.code != 0 {
		t.Errorf("%d certificates of two secrets: %+v", n, r)
	}
	for _, args := range [][]string{{"ca"}, {"ca", "--secret-file=" + writeFile(t, "empty", "")}} {
		if r := starling(t, "", args...); r.code != base.ExitUsage || r.out != "" {
			t.Errorf("%v: %+v", args, r)
		}
	}
}

func TestConnectWithNodeConfig(t *testing.T) {
	secretFile := writeFile(t, "secret", testSecret)
	named := writeFile(t, "node.toml", fmt.Sprintf("listen = '192.0.2.1:8702'\nsecret-file = %q\n", secretFile))
	generated := writeFile(t, "node.toml", fmt.Sprintf("listen = '0.0.0.0:8703'\ndir = %q\n", filepath.Dir(secretFile)))
	for _, c := range []struct{ flags, variable, endpoint, secretFile string }{
		{"--config=" + named, "", "https://192.0.2.1:8702", secretFile},
		{"", "STARLING_NODE_CONFIG=" + named, "https://192.0.2.1:8702", secretFile},
		{"--config=" + generated, "", "https://127.0.0.1:8703", secretFile},
		{"--config=" + writeFile(t, "node.toml", "zone = 'a'\n"), "", "http://127.0.0.1:8701", ""},
		{"--config=" + named + " --endpoint=n2:1", "", "https://n2:1", secretFile},
		{"--config=" + named, "STARLING_ENDPOINT=n2:1", "https://n2:1", secretFile},
		{"--config=" + named, "STARLING_TOKEN=st_1", "http://192.0.2.1:8702", ""},
		{"--config=" + named + " --token-file=" + secretFile, "", "http://192.0.2.1:8702", ""},
		{"", "STARLING_CONFIG=" + named, "", ""}, // this variable is only for serve
	} {
		t.Run("", func(t *testing.T) {
			if name, value, ok := strings.Cut(c.variable, "="); ok {
				t.Setenv(name, value)
			}
			var line commandLine
			if _, err := newParser(t.Context(), &base.Env{Getenv: os.Getenv}, &line).Parse(strings.Fields("doctor " + c.flags)); err != nil {
				t.Fatal(err)
			}
			if got := line.Doctor; strings.Join(got.EndpointURLs(), ",") != c.endpoint || got.SecretFile != c.secretFile {
				t.Errorf("got %+v, want %+v", got.ClusterFlags, c)
			}
		})
	}
	if r := starling(t, "", "ca", "--config="+named); r.code != 0 || r.out != starling(t, "", "ca", "--secret-file="+secretFile).out {
		t.Errorf("ca: %+v", r)
	}
	for _, text := range []string{"listen = '8701'", "lisen = ':8701'", "listen = ':1'\nsecret-file = 'missing'"} {
		if r := starling(t, "", "token", "list", "--config="+writeFile(t, "node.toml", text)); r.code != base.ExitUsage {
			t.Errorf("%s: %+v", text, r)
		}
	}
}

func TestChaosRefusesBadFlags(t *testing.T) {
	const cluster = "--cluster=127.0.0.1:1 "
	for flags, want := range map[string]string{
		"--faults=kil":                     "choose from layout, kill",
		"--faults=restart-empty+cut":       "combined only with",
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
		if r := starling(t, "", strings.Fields("chaos "+flags)...); r.code != base.ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%s: %+v", flags, r)
		}
	}
}

func TestBenchErrors(t *testing.T) {
	trials.SkipUnlessSlow(t)
	newFakeCluster(t, 1)
	for _, tt := range []struct {
		args   []string
		remedy string
	}{
		{[]string{"bench", "--workload=e"}, "does not support"},
		{[]string{"bench", "--workload=z"}, "reads, writes, mix"},
		{[]string{"bench", "--keys=0"}, "at least one key"},
		{[]string{"bench", "--key-size=2"}, "need at least 6"},
		{[]string{"bench", "--own=100"}, "use 1 to 99"},
		{[]string{"bench", "compare", "--only=mysql"}, "use some of echo, skeleton, starling"},
		{[]string{"bench", "compare", "--rows=scans"}, "use some of reads, writes"},
		{[]string{"bench", "compare", "--rounds=0"}, "must be positive"},
		{[]string{"bench", "compare", "--connections=0"}, "must be positive"},
		{[]string{"bench", "compare", "--nodes=2"}, "between 3 and 99"},
		{[]string{"bench", "compare", "--only=etcd", "--tls"}, "apply only to Starling"},
		{[]string{"bench", "compare", "--only=etcd", "--put=overwrite"}, "apply only to Starling"},
		{[]string{"bench", "clients", "testdata"}, "bench/clients/install.sh"},
		{[]string{"bench", "clients", "testdata", "--callers=0"}, "must be positive"},
		{[]string{"bench", "clients", "testdata", "--stores=nats", "--nodes=9"}, "apply only to Starling"},
		{[]string{"bench", "compare", "--settle=-5s"}, "not be less than 0"},
		{[]string{"bench", "compare", "--overwrites=-1"}, "not be less than 0"},
		{[]string{"bench", "--overwrites=-1"}, "not be less than 0"},
		{[]string{"bench", "growth", "--overwrites=-1"}, "not be less than 0"},
		{[]string{"bench", "growth", "--rounds=0"}, "must be positive"},
		{[]string{"bench", "gray", "--keys=0"}, "at least one key"},
		{[]string{"bench", "gray", "compare", "--keys=0"}, "at least one key"},
		{[]string{"bench", "gray", "compare", "--rate=0"}, "must be positive"},
		{[]string{"bench", "gray", "compare", "--reads=2"}, "between 0 and 1"},
		{[]string{"bench", "gray", "compare", "--stall=1s"}, "shorter than --every"},
		{[]string{"bench", "gray", "compare", "--binary=cli_test.go"}, "name an executable of Starling"},
		{[]string{"bench", "gray", "compare", "--nodes=2"}, "3, 4 or 5"},
		{[]string{"bench", "gray", "compare", "--cassandra=testdata"}, "make cassandra"},
		{[]string{"bench", "gray", "compare", "--cassandra-heap=2"}, "at least 512 MiB"},
		{[]string{"bench", "compare", "--cassandra=testdata"}, "make cassandra"},
		{[]string{"bench", "compare", "--cassandra-warm-up=1s"}, "at least 15s"},
	} {
		r := starling(t, "", tt.args...)
		if r.code != base.ExitUsage || !strings.Contains(r.err, tt.remedy) {
			t.Errorf("%v: %+v", tt.args, r)
		}
	}
	if r := starling(t, "", "bench", "--endpoint=http://127.0.0.1:1", "--no-preload"); r.code != base.ExitFailure {
		t.Errorf("with an unreachable endpoint: %+v", r)
	}
}
