package cli

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// parseServe runs serve with args, but starts no node. It returns the node's configuration, which is nil if
// serve failed before that, and the command's result.
func parseServe(t *testing.T, args ...string) (*node.Config, result) {
	t.Helper()
	var got *node.Config
	w := &base.Env{StartNode: func(_ context.Context, cfg node.Config, _ *zap.Logger) (base.RunningNode, error) {
		// These are not settings, and cannot be compared.
		cfg.Compacting, cfg.LogLevel, cfg.AuditLog, cfg.LogQueue = nil, nil, nil, nil
		got = &cfg
		return nil, errors.New("parsed")
	}}
	return got, starlingIn(t.Context(), w, append([]string{"serve"}, args...)...)
}

var defaults = node.Config{
	Name: "n1", Dir: "/data", Secrets: secret.Set{testSecretRaw},
	Listen: "127.0.0.1:8701", Admin: "127.0.0.1:8801", Peer: "127.0.0.1:8901", Gossip: "127.0.0.1:9001",
	Weight: 1, Expect: 1, Partitions: 1024, MaxValue: 4 << 20, MaxConnections: 8192, SlowLogThreshold: 100 * time.Millisecond,
	Defaults: coordinator.Defaults{N: 3, R: coordinator.Quorum, W: coordinator.Quorum, Timeout: 5 * time.Second},
	Repairs: node.RepairOptions{
		Exchange: 30 * time.Second, ReapEvery: time.Minute, Reap: reap.Rules{After: 48 * time.Hour}, Scrub: 24 * time.Hour,
	},
}

func TestServeDefaults(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	got, r := parseServe(t, "--name=n1", "--dir=/data")
	if got == nil || got.RecordCache == 0 || got.HeapLimit == 0 {
		t.Fatalf("got %+v, %+v", got, r)
	}
	got.RecordCache, got.HeapLimit, got.MemoryLimit = 0, 0, defaults.MemoryLimit // they depend on the machine
	if !reflect.DeepEqual(*got, defaults) {                                      //nolint:govet // both hold no errors
		t.Errorf("got %+v, %+v", got, r)
	}
}

// Every setting has the same effect as a flag, as an environment variable and in the configuration file.
func TestServeSettings(t *testing.T) {
	secretFile := writeFile(t, "secret", testSecret+"\n")
	settings := []struct{ key, value, toml string }{
		{"name", "n7", `"n7"`},
		{"dir", "/srv", `"/srv"`},
		{"listen", "10.0.0.7:1", `"10.0.0.7:1"`},
		{"admin", "10.0.0.7:2", `"10.0.0.7:2"`},
		{"peer", "10.0.0.7:3", `"10.0.0.7:3"`},
		{"gossip", "10.0.0.7:4", `"10.0.0.7:4"`},
		{"advertise-host", "192.0.2.7", `"192.0.2.7"`},
		{"advertise-ports", "11:1,13:3", `["11:1", "13:3"]`},
		{"seeds", "10.0.0.8:4,10.0.0.9:4", `["10.0.0.8:4", "10.0.0.9:4"]`},
		{"secret-file", secretFile, `"` + secretFile + `"`},
		{"tls-cert", "/cert.pem", `"/cert.pem"`},
		{"tls-key", "/key.pem", `"/key.pem"`},
		{"access", "closed", `"closed"`},
		{"allowed-hosts", "db,kv.example.com", `["db", "kv.example.com"]`},
		{"cors-origins", "https://shop.example.com", `["https://shop.example.com"]`},
		{"join", "manual", `"manual"`},
		{"zone", "west", `"west"`},
		{"weight", "3", `3`},
		{"bootstrap", "true", `true`},
		{"expect", "5", `5`},
		{"partitions", "64", `64`},
		{"default-n", "5", `5`},
		{"default-r", "one", `"one"`},
		{"default-w", "4", `"4"`},
		{"timeout", "250ms", `"250ms"`},
		{"durability", "async", `"async"`},
		{"redis", "127.0.0.1:6379", `"127.0.0.1:6379"`},
		{"redis-buckets", "sessions,cache", `["sessions", "cache"]`},
		{"redis-durability", "sync", `"sync"`},
		{"redis-connections", "100", `100`},
		{"redis-memory", "1MiB", `"1MiB"`},
		{"max-value", "1MiB", `"1MiB"`},
		{"max-connections", "500", `500`},
		{"min-free", "4194304", `4194304`},
		{"compression", "off", `"off"`},
		{"record-cache", "32MiB", `"32MiB"`},
		{"memory-limit", "1GiB", `"1GiB"`},
		{"slowlog-threshold", "20ms", `"20ms"`},
		{"log-level", "warn", `"warn"`},
		{"log-format", "console", `"console"`},
	}
	want := node.Config{
		Name: "n7", Dir: "/srv", Listen: "10.0.0.7:1", Admin: "10.0.0.7:2", Peer: "10.0.0.7:3", Gossip: "10.0.0.7:4",
		AdvertiseHost: "192.0.2.7", AdvertisePorts: []string{"11:1", "13:3"},
		Seeds: []string{"10.0.0.8:4", "10.0.0.9:4"}, Secrets: secret.Set{testSecretRaw}, SecretFile: secretFile,
		TLSCert: "/cert.pem", TLSKey: "/key.pem",
		Web:    api.Web{AllowedHosts: []string{"db", "kv.example.com"}, Origins: []string{"https://shop.example.com"}},
		Closed: true, JoinManual: true, Zone: "west", Weight: 3, Bootstrap: true, Expect: 5, Partitions: 64, Async: true,
		MaxValue: 1 << 20, MaxConnections: 500, MinFree: 4 << 20, NoCompression: true, SlowLogThreshold: 20 * time.Millisecond,
		Defaults: coordinator.Defaults{N: 5, R: coordinator.One, W: quorum.Exactly(4), Timeout: 250 * time.Millisecond},
		Repairs:  defaults.Repairs, RecordCache: 32 << 20, HeapLimit: 992 << 20,
		Redis: node.RedisSettings{
			Mode: redis.StandaloneMode, ReapAfter: 5 * time.Minute,
			Listen: "127.0.0.1:6379", Buckets: []string{"sessions", "cache"},
			Durability: coordinator.DurabilitySync, Connections: 100, HeldBytes: 1 << 20,
		},
	}
	check := func(t *testing.T, args ...string) {
		t.Helper()
		got, r := parseServe(t, args...)
		if got != nil {
			want.MemoryLimit.Bytes, want.MemoryLimit.Needed, want.MemoryLimit.Available = 1<<30, 144<<20, got.MemoryLimit.Available
		}
		if got == nil || !reflect.DeepEqual(*got, want) { //nolint:govet // both hold no errors
			t.Errorf("got  %+v, %+v\nwant %+v", got, r, want)
		}
	}
	t.Run("flags", func(t *testing.T) {
		args := make([]string, len(settings))
		for i, s := range settings {
			args[i] = "--" + s.key + "=" + s.value
		}
		check(t, args...)
	})
	t.Run("variables", func(t *testing.T) {
		for _, s := range settings {
			t.Setenv("STARLING_"+strings.ToUpper(strings.ReplaceAll(s.key, "-", "_")), s.value)
		}
		check(t)
	})
	t.Run("file", func(t *testing.T) {
		var text strings.Builder
		for _, s := range settings {
			text.WriteString(s.key + " = " + s.toml + "\n")
		}
		path := writeFile(t, "node.toml", text.String())
		check(t, "--config="+path)
		t.Setenv("STARLING_CONFIG", path)
		check(t)
	})
}

// The default size of the record cache follows --memory-limit.
func TestServeRecordCache(t *testing.T) {
	secretFile := writeFile(t, "secret", testSecret+"\n")
	for limit, want := range map[string]int{"256MiB": 128 << 20, "0": 224 << 20} {
		got, r := parseServe(t, "--name=n1", "--dir=/data", "--secret-file="+secretFile, "--memory-limit="+limit)
		if got == nil || got.RecordCache != want {
			t.Errorf("a limit of %s: %+v, %+v", limit, got, r)
		}
	}
}

// Flags override environment variables, and both override the configuration file.
func TestServePrecedence(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	file := writeFile(t, "node.toml", "name = \"file\"\ndir = \"/file\"\nzone = \"file\"\nbootstrap = true\nseeds = [\"file:1\"]\n")
	t.Setenv("STARLING_NAME", "variable")
	t.Setenv("STARLING_DIR", "/variable")
	t.Setenv("STARLING_SEEDS", "variable:1")
	got, r := parseServe(t, "--config="+file, "--name=flag")
	if got == nil {
		t.Fatalf("%+v", r)
	}
	seeds := strings.Join(got.Seeds, " ")
	if got.Name != "flag" || got.Dir != "/variable" || seeds != "variable:1" || got.Zone != "file" || !got.Bootstrap {
		t.Errorf("got %+v", got)
	}
	t.Setenv("STARLING_BOOTSTRAP", "false")
	if got, r := parseServe(t, "--config="+file); got == nil || got.Bootstrap {
		t.Errorf("a variable does not outrank the file: %+v, %+v", got, r)
	}
}

// The container image changes the default of --listen. A flag, an environment variable or the configuration
// file must still override that default.
func TestServeListenDefault(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	dockerfile, err := os.ReadFile(filepath.Join("..", "..", "..", "..", "deploy", "Dockerfile"))
	if err != nil {
		t.Fatal(err)
	}
	for _, variable := range regexp.MustCompile(`(STARLING_\w+)=(\S+)`).FindAllStringSubmatch(string(dockerfile), -1) {
		t.Setenv(variable[1], variable[2])
	}
	for want, arg := range map[string]string{
		"0.0.0.0:8701": "--weight=1",
		"10.0.0.7:1":   "--listen=10.0.0.7:1",
		"10.0.0.7:2":   "--config=" + writeFile(t, "node.toml", `listen = "10.0.0.7:2"`),
	} {
		got, r := parseServe(t, "--name=n1", "--dir=/d", arg)
		if got == nil || got.Listen != want || strings.Contains(r.err, "is not a known setting") {
			t.Errorf("%s: want %s, got %+v, %+v", arg, want, got, r)
		}
	}
}

func TestServeRefuses(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	file := func(text string) string { return "--config=" + writeFile(t, "node.toml", text) }
	tests := []struct {
		name string
		args []string
		want string
	}{
		{"no name", []string{"--dir=/d"}, "--name n1"},
		{"no directory", []string{"--name=n"}, "--dir"},
		{"unknown flag", []string{"--names=2"}, "--names"},
		{"unknown key", []string{file("names = \"n\"\n")}, `unknown key "names": use access, admin, advertise-host,`},
		{"a table", []string{file("[default]\nn = 3\n")}, `unknown key "default"`},
		{"a config in a config", []string{file("config = \"x\"\n")}, `unknown key "config"`},
		{"a hidden key", []string{file("exit-with-stdin = true\n")}, `unknown key "exit-with-stdin"`},
		{"invalid TOML", []string{file("zone = \"a\"\nname: n1\n")}, "node.toml: line 2, column 5"},
		{"a comment in Latin-1", []string{file("# caf\xe9\nnames = 1\n")}, `unknown key "names"`},
		{"a byte order mark", []string{file("\ufeffnames = 1\r\n")}, `unknown key "names"`},
		{"CR line endings", []string{file("# mine\rnames = 1\r")}, `unknown key "names"`},
		{"UTF-16", []string{file("n\x00a\x00m\x00e\x00")}, "save it as UTF-8"},
		{"a no-break space", []string{file("# mine\nname =\u00a0\"n1\"\n")}, "line 2 has a no-break space (U+00A0)"},
		{"a key with a no-break space", []string{file("name\u00a0= \"n1\"\n")}, "line 1 has a no-break space"},
		{"typographic quotes", []string{file("name = \u201cn1\u201d\n")}, "line 1 has a typographic quote"},
		{"a float", []string{file("timeout = 1.5\n")}, "node.toml: timeout: unsupported value"},
		{"a string for a number", []string{file("weight = \"much\"\n")}, "--weight"},
		{"no such file", []string{"--config=/no/such.toml"}, "/no/such.toml"},
		{"an invalid read quorum", []string{"--name=n", "--dir=/d", "--default-r=most"}, "--default-r"},
		{"local_quorum without a zone", []string{"--name=n", "--dir=/d", "--default-w=local_quorum"}, "--zone"},
		{"an invalid write quorum", []string{"--name=n", "--dir=/d", "--default-w=99"}, "--default-w"},
		{"a negative delay", []string{"--name=n", "--dir=/d", "--shutdown-delay=-1s"}, "--shutdown-delay"},
		{"a negative timeout", []string{"--timeout=-1s"}, "--timeout cannot be negative"},
		{"a negative anti-entropy interval", []string{"--exchange-every=-1s"}, "--exchange-every cannot be negative"},
		{"a negative tombstone age", []string{file("reap-after = -5\n")}, "--reap-after cannot be negative"},
		{"a negative collection interval", []string{"--reap-every=-1m"}, "--reap-every cannot be negative"},
		{"a negative scrub interval", []string{"--scrub-every=-1h"}, "use at least 1s"},
		{"a negative Redis connection limit", []string{"--redis-connections=-1"}, "--redis-connections"},
		{"a Redis connection limit that overflows", []string{"--redis-connections=9223372036854775807"}, "--redis-connections"},
		{"a zero in a file", []string{file("reap-after = 0\n")}, "--reap-after cannot be negative or 0"},
		{"a size", []string{"--max-value=big"}, "invalid size"},
		{"a size without a unit", []string{file("redis-memory = 64\n")}, "write 64MiB, or 64B"},
		{"a fraction without a unit", []string{"--memory-limit=1.5"}, "has no unit"},
		{"a size that rounds to no limit", []string{"--memory-limit=0.1B"}, "from 1B"},
		{"a size that overflows", []string{"--redis-memory=8EiB"}, "less than 8EiB"},
		{"no weight", []string{"--weight=0"}, "--weight must be at least 1"},
		{"a variable in a path", []string{file("dir = '${DATA}/n1'\n")}, "--dir: ${DATA} is not expanded"},
		{"a variable without braces", []string{"--dir", "/srv/$USER/n1"}, "$USER is not expanded"},
		{"a variable in a list", []string{file("seeds = ['a:1', '$(SEED):1']\n")}, "pass the whole value in STARLING_SEEDS"},
		{"a pattern as an origin", []string{"--name=n", "--dir=/d", "--cors-origins=https://*.shop.example"}, "list each origin"},
		{"a durability", []string{"--durability=maybe"}, "sync"},
		{"two secrets", []string{"--name=n", "--dir=/d", "--secret-file=/s"}, "keep one"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got, r := parseServe(t, tt.args...)
			if got != nil || r.code != base.ExitUsage || !strings.Contains(r.err, tt.want) {
				t.Errorf("%+v, want %q", r, tt.want)
			}
		})
	}
	// Every number either refuses 0, or is listed here because 0 has a meaning.
	meaningful := []string{"shutdown-delay", "memory-limit", "record-cache", "min-free"}
	for _, command := range quietParser(t, new(commandLine)).Model.Children {
		for _, f := range command.Flags {
			v := f.Target
			if v.Kind() == reflect.Pointer {
				v = reflect.Zero(v.Type().Elem())
			}
			if command.Name != "serve" || f.Hidden || (!v.CanInt() && !v.CanUint()) {
				continue
			}
			_, r := parseServe(t, "--name=n", "--dir=/d", "--"+f.Name+"=0")
			if strings.Contains(r.err, "--"+f.Name) == slices.Contains(meaningful, f.Name) {
				t.Errorf("--%s=0: %+v", f.Name, r)
			}
		}
	}
	t.Setenv("STARLING_WEIGHT", "much")
	if got, r := parseServe(t, "--name=n", "--dir=/d"); got != nil || r.code != base.ExitUsage || !strings.Contains(r.err, "STARLING_WEIGHT") {
		t.Errorf("a bad variable: %+v", r)
	}
}

func TestLeadingZerosAreNotOctal(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	t.Setenv("STARLING_WEIGHT", "0100")
	got, r := parseServe(t, "--name=010", "--dir=/d", "--default-n", "010", "--expect=09")
	if got == nil || got.Name != "010" || got.Weight != 100 || got.Defaults.N != 10 || got.Expect != 9 {
		t.Errorf("got %+v, %+v", got, r)
	}
}

func TestSmallQuotaNeedsUnit(t *testing.T) {
	for size, want := range map[string]string{"10": "write 10MiB, or 10B", "0.5": "invalid size"} {
		_, err := quietParser(t, new(commandLine)).Parse([]string{"bucket", "set", "b", "--quota", size})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("--quota %s: %v, want %q", size, err, want)
		}
	}
}

// A template with an unset variable must not move the node to its working directory.
func TestServeRefusesEmptyPaths(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	file := "--config=" + writeFile(t, "node.toml", "name = 'n1'\ndir = '/srv/share$a'\n")
	for _, key := range []string{"dir", "secret-file", "tls-cert", "tls-key", "standby-key-file"} {
		t.Run(key, func(t *testing.T) {
			check := func(args ...string) {
				t.Helper()
				if got, r := parseServe(t, args...); got != nil || r.code != base.ExitUsage || !strings.Contains(r.err, key+": the path is empty") {
					t.Errorf("%q: %+v", args, r)
				}
			}
			check(file, "--"+key+"=")
			check("--name=n1", "--config="+writeFile(t, "node.toml", key+" = ''\n"))
			t.Setenv("STARLING_"+strings.ToUpper(strings.ReplaceAll(key, "-", "_")), "")
			check(file)
		})
	}
	t.Setenv("STARLING_CA", "") // only other commands use it
	if got, r := parseServe(t, file); got == nil || got.Dir != "/srv/share$a" {
		t.Errorf("got %+v, %+v", got, r)
	}
}

// scriptedNode is a fake node that becomes ready, or fails, when the test says so.
type scriptedNode struct {
	ready  chan struct{}
	failed chan error
	closed chan struct{}
}

func (n *scriptedNode) Pending() []string {
	select {
	case <-n.ready:
		return nil
	default:
		return []string{"synced: catching up"}
	}
}

func (n *scriptedNode) Rejoin(failed error) error { return failed }

func (n *scriptedNode) Wait() error {
	select {
	case err := <-n.failed:
		return err
	case <-n.closed:
		return nil
	}
}

func (n *scriptedNode) Close() error {
	select {
	case <-n.closed:
	default:
		close(n.closed)
	}
	return nil
}

// serveScripted runs starling serve with a scriptedNode. The callback end runs when the node starts, and must
// make the command return.
func serveScripted(t *testing.T, stdin io.Reader, end func(n *scriptedNode, cancel func()), args ...string) (result, *scriptedNode) {
	t.Helper()
	t.Setenv("STARLING_SECRET", testSecret)
	ctx, cancel := context.WithCancel(t.Context())
	n := &scriptedNode{make(chan struct{}), make(chan error, 1), make(chan struct{})}
	w := &base.Env{Stdin: stdin, StartNode: func(context.Context, node.Config, *zap.Logger) (base.RunningNode, error) {
		end(n, cancel)
		return n, nil
	}}
	return starlingIn(ctx, w, append([]string{"serve", "--name=n1", "--dir=/d"}, args...)...), n
}

func TestServeShutdown(t *testing.T) {
	r, n := serveScripted(t, nil, func(_ *scriptedNode, cancel func()) { cancel() })
	if r.code != 0 || !strings.Contains(r.err, `"msg":"closing"`) {
		t.Errorf("ended by a signal: %+v", r)
	}
	<-n.closed

	r, n = serveScripted(t, nil, func(_ *scriptedNode, cancel func()) { cancel() }, "--shutdown-delay=1ms")
	if r.code != 0 || !strings.Contains(r.err, `"msg":"closing"`) {
		t.Errorf("ended after the shutdown delay: %+v", r)
	}
	<-n.closed

	r, n = serveScripted(t, nil, func(n *scriptedNode, _ func()) { n.failed <- errors.New("the disk is gone") })
	if r.code != base.ExitFailure || !strings.Contains(r.err, "starling: the disk is gone") {
		t.Errorf("ended by itself: %+v", r)
	}
	<-n.closed

	in, leash := io.Pipe()
	r, _ = serveScripted(t, in, func(*scriptedNode, func()) { leash.Close() }, "--exit-with-stdin", "--log-format=console")
	if r.code != 0 || !strings.Contains(r.err, "INFO\tclosing") {
		t.Errorf("ended with standard input: %+v", r)
	}
}

// Serve sends the notifications that a systemd unit with Type=notify expects.
func TestServeNotifiesSystemd(t *testing.T) {
	path := filepath.Join(t.TempDir(), "notify")
	manager, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer manager.Close()
	if err := manager.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	readState := func() string {
		text := make([]byte, 100)
		n, err := manager.Read(text)
		if err != nil {
			t.Error(err)
		}
		return string(text[:n])
	}
	t.Setenv("NOTIFY_SOCKET", path)
	var states []string
	var asked sync.WaitGroup
	serveScripted(t, nil, func(n *scriptedNode, cancel func()) {
		asked.Go(func() {
			states = append(states, readState())
			close(n.ready)
			states = append(states, readState(), readState())
			cancel()
		})
	})
	asked.Wait()
	if got, want := strings.Join(append(states, readState()), ", "), "STATUS=synced: catching up, STATUS=, READY=1, STOPPING=1"; got != want {
		t.Errorf("sent %q, want %q", got, want)
	}
}

// A node started without settings bootstraps its own cluster. A later start must reuse the same name,
// directory and secret, even if the command line gives only some of them.
func TestServeAlone(t *testing.T) {
	t.Chdir(t.TempDir())
	dir, err := filepath.Abs("starling-data")
	if err != nil {
		t.Fatal(err)
	}
	first, r := parseServe(t)
	if first == nil || first.Dir != dir || first.Name != servecmd.HostName() || !first.Bootstrap || first.Expect != 1 ||
		len(first.Secrets) != 1 {
		t.Fatalf("first start: %+v, %+v", first, r)
	}
	secret := filepath.Join(dir, "secret")
	if !strings.Contains(r.err, secret) {
		t.Errorf("the log does not name the secret file: %s", r.err)
	}
	if info, err := os.Stat(secret); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("secret: %v, %v", info, err)
	}
	elsewhere := writeFile(t, "node.toml", "zone = \"west\"\n")
	for _, args := range [][]string{
		nil,
		{"--config=" + elsewhere},
		{"--dir=starling-data"},
		{"--name=" + first.Name},
		{"--seeds=127.0.0.1:1"},
		{"--secret-file=" + secret},
	} {
		again, r := parseServe(t, args...)
		if again == nil || again.Dir != dir || again.Name != first.Name || !again.Secrets.Equal(first.Secrets) {
			t.Errorf("start with %q: %+v, %+v", args, again, r)
		}
	}
}

// A node that is given a name, a directory, seeds or a secret is meant to join a cluster, and must not
// bootstrap one.
func TestServeMakesNoClusterOfItsOwn(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, args := range [][]string{
		{"--name=n1"},
		{"--name="},
		{"--dir=data"},
		{"--seeds=127.0.0.1:1"},
		{"--secret-file=" + writeFile(t, "secret", testSecret)},
		{"--config=" + writeFile(t, "node.toml", "seeds = []\n")},
	} {
		if cfg, r := parseServe(t, args...); cfg != nil || r.code != base.ExitUsage {
			t.Errorf("%q: %+v, %+v", args, cfg, r)
		}
	}
	for _, name := range []string{"STARLING_NAME", "STARLING_DIR", "STARLING_SEEDS", "STARLING_SECRET_FILE", "STARLING_SECRET"} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, "") // an empty value, as when a container's environment file expands an unset variable
			if cfg, r := parseServe(t); cfg != nil || r.code != base.ExitUsage {
				t.Errorf("%+v, %+v", cfg, r)
			}
		})
	}
	if entries, err := os.ReadDir("."); err != nil || len(entries) > 0 {
		t.Errorf("left behind: %v, %v", entries, err)
	}
}

func TestEmptyVariableDoesNotUndoTheFile(t *testing.T) {
	t.Chdir(t.TempDir())
	config := "--config=" + writeFile(t, "node.toml", `access = "closed"`)
	t.Setenv("STARLING_ACCESS", "")
	if cfg, r := parseServe(t, config); cfg != nil || r.code != base.ExitUsage || !strings.Contains(r.err, "STARLING_ACCESS is empty") {
		t.Errorf("%+v, %+v", cfg, r)
	}
	if cfg, r := parseServe(t, config, "--access=closed"); cfg == nil {
		t.Errorf("with a flag: %+v", r)
	}
}

// A cluster member that has lost its secret file must not generate a new secret.
func TestServeMakesNoSecondSecret(t *testing.T) {
	t.Chdir(t.TempDir())
	d, err := datadir.Open("starling-data", "n1", func() uint64 { return 7 })
	if err != nil {
		t.Fatal(err)
	}
	if err := d.BindCluster([16]byte{1}); err != nil {
		t.Fatal(err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	if cfg, r := parseServe(t); cfg != nil || r.code != base.ExitUsage || !strings.Contains(r.err, "needs the cluster secret") {
		t.Errorf("%+v, %+v", cfg, r)
	}
}

func TestMisspeltVariablesAreNamed(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, want := range map[string]string{
		"STARLING_SEED":      "did you mean STARLING_SEEDS?",
		"STARLING_DEFAULTN":  "did you mean STARLING_DEFAULT_N?",
		"STARLING_DIRECTORY": "did you mean STARLING_DIR?",
		"STARLING_LISTNE":    "did you mean STARLING_LISTEN?",
		"STARLING_SHIP":      "STARLING_SHIP is not a known setting\"",
		// Kubernetes sets these variables if there is a Service named starling.
		"STARLING_SERVICE_HOST": "", "STARLING_PORT_8701_TCP_ADDR": "", "STARLING_PEER_SERVICE_PORT_GOSSIP": "",
		"STARLING_ENDPOINT": "", "STARLINGS": "",
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, "x")
			_, r := parseServe(t, "--name=n", "--dir=/d", "--secret-file="+writeFile(t, "secret", testSecret))
			if warned := strings.Contains(r.err, "is not a known setting"); warned != (want != "") || !strings.Contains(r.err, want) {
				t.Errorf("%s, want %q", r.err, want)
			}
		})
	}
	t.Setenv("STARLING_SEED", "box1:9001")
	if cfg, r := parseServe(t); cfg != nil {
		t.Errorf("a node with a misspelled seeds variable bootstrapped a cluster: %+v", r)
	}
}

// An operator's reap-after also applies to new Redis databases, even if it equals the default.
func TestServeReapAfter(t *testing.T) {
	t.Setenv(base.SecretVariable, testSecret)
	t.Setenv("STARLING_REAP_AFTER", "48h")
	cfg, r := parseServe(t, "--name=n1", "--dir=/data", "--redis=127.0.0.1:6379")
	if cfg == nil || cfg.Redis.ReapAfter != 0 || cfg.Repairs.Reap.After != 48*time.Hour {
		t.Errorf("%+v, %+v", cfg, r)
	}
}
