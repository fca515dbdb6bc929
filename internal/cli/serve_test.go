package cli

import (
	"context"
	"encoding/hex"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/resp"
)

var (
	testSecret    = strings.Repeat("5a", 32)
	testSecretRaw = []byte(strings.Repeat("\x5a", 32))
)

// parseServe parses args as those of serve and returns what a node would be
// started with, or what was said instead.
func parseServe(t *testing.T, args ...string) (*node.Config, result) {
	t.Helper()
	var got *node.Config
	w := &Env{StartNode: func(_ context.Context, cfg node.Config, _ *zap.Logger) (RunningNode, error) {
		cfg.Compacting = nil // no setting, and functions cannot be compared
		got = &cfg
		return nil, errors.New("parsed")
	}}
	return got, starlingIn(t.Context(), w, append([]string{"serve"}, args...)...)
}

func writeFile(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

var defaults = node.Config{
	Name: "n1", Dir: "/data", Secrets: secret.Set{testSecretRaw},
	Listen: "127.0.0.1:8701", Admin: "127.0.0.1:8801", Peer: "127.0.0.1:8901", Gossip: "127.0.0.1:9001",
	Weight: 1, Expect: 1, Partitions: 1024, MaxValue: 4 << 20, RecordCache: 224 << 20,
	Defaults: coordinator.Defaults{N: 3, R: coordinator.Quorum, W: coordinator.Quorum, Timeout: 5 * time.Second},
	Repairs: node.RepairOptions{
		Exchange: 30 * time.Second, ReapEvery: time.Minute, Reap: reap.Rules{After: 48 * time.Hour}, Scrub: 24 * time.Hour,
	},
}

func TestServeDefaults(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	got, r := parseServe(t, "--name=n1", "--dir=/data")
	if got == nil || !reflect.DeepEqual(*got, defaults) {
		t.Errorf("got %+v, %+v", got, r)
	}
}

// Every setting can be given in all three ways, with the same effect.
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
		{"redis-n", "3", `3`},
		{"redis-r", "one", `"one"`},
		{"redis-w", "3", `"3"`},
		{"redis-durability", "sync", `"sync"`},
		{"redis-connections", "100", `100`},
		{"redis-memory", "1MiB", `"1MiB"`},
		{"max-value", "1MiB", `"1MiB"`},
		{"min-free", "4096", `4096`},
		{"record-cache", "32MiB", `"32MiB"`},
		{"memory-limit", "1GiB", `"1GiB"`},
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
		MaxValue: 1 << 20, MinFree: 4096,
		Defaults: coordinator.Defaults{N: 5, R: coordinator.One, W: quorum.Exactly(4), Timeout: 250 * time.Millisecond},
		Repairs:  defaults.Repairs, RecordCache: 32 << 20,
		Redis: resp.Settings{
			Listen: "127.0.0.1:6379", Buckets: []string{"sessions", "cache"}, N: 3, R: coordinator.One, W: quorum.Exactly(3),
			Durability: coordinator.DurabilitySync, Connections: 100, HeldBytes: 1 << 20,
		},
	}
	check := func(t *testing.T, args ...string) {
		t.Helper()
		got, r := parseServe(t, args...)
		if got == nil || !reflect.DeepEqual(*got, want) {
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

// A limit that is set alone takes the record cache along.
func TestServeRecordCache(t *testing.T) {
	secretFile := writeFile(t, "secret", testSecret+"\n")
	for limit, want := range map[string]int{"256MiB": 128 << 20, "0": unlimitedCache} {
		got, r := parseServe(t, "--name=n1", "--dir=/data", "--secret-file="+secretFile, "--memory-limit="+limit)
		if got == nil || got.RecordCache != want {
			t.Errorf("a limit of %s: %+v, %+v", limit, got, r)
		}
	}
}

// Flags rank before variables, and both before the file.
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

// The container image changes the default address for clients. Every other way to set it must still win.
func TestServeListenDefault(t *testing.T) {
	t.Setenv("STARLING_SECRET", testSecret)
	dockerfile, err := os.ReadFile(filepath.Join("..", "..", "deploy", "Dockerfile"))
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
		if got == nil || got.Listen != want || strings.Contains(r.err, "is no setting") {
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
		{"no TOML", []string{file("name: n1\n")}, "node.toml"},
		{"lines that end as on old machines", []string{file("# mine\rnames = 1\r")}, `unknown key "names"`},
		{"UTF-16", []string{file("n\x00a\x00m\x00e\x00")}, "save it as UTF-8"},
		{"a no-break space", []string{file("# mine\nname =\u00a0\"n1\"\n")}, "line 2 has a no-break space (U+00A0)"},
		{"a key with a no-break space", []string{file("name\u00a0= \"n1\"\n")}, "line 1 has a no-break space"},
		{"typographic quotes", []string{file("name = \u201cn1\u201d\n")}, "line 1 has a typographic quote"},
		{"a number with a point", []string{file("timeout = 1.5\n")}, "node.toml: timeout: write a text"},
		{"a text for a number", []string{file("weight = \"much\"\n")}, "--weight"},
		{"no such file", []string{"--config=/no/such.toml"}, "/no/such.toml"},
		{"a count", []string{"--name=n", "--dir=/d", "--default-r=most"}, "--default-r"},
		{"a quorum of no zone", []string{"--name=n", "--dir=/d", "--default-w=local_quorum"}, "--zone"},
		{"a count too", []string{"--name=n", "--dir=/d", "--default-w=99"}, "--default-w"},
		{"a negative delay", []string{"--name=n", "--dir=/d", "--shutdown-delay=-1s"}, "--shutdown-delay"},
		{"a size", []string{"--max-value=big"}, "write a size as"},
		{"a durability", []string{"--durability=maybe"}, "sync"},
		{"two secrets", []string{"--name=n", "--dir=/d", "--secret-file=/s"}, "keep one"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got, r := parseServe(t, tt.args...)
			if got != nil || r.code != ExitUsage || !strings.Contains(r.err, tt.want) {
				t.Errorf("%+v, want %q", r, tt.want)
			}
		})
	}
	t.Setenv("STARLING_WEIGHT", "much")
	if got, r := parseServe(t, "--name=n", "--dir=/d"); got != nil || r.code != ExitUsage || !strings.Contains(r.err, "STARLING_WEIGHT") {
		t.Errorf("a bad variable: %+v", r)
	}
}

func TestSecret(t *testing.T) {
	secretFile := func(text string, mode os.FileMode) string {
		path := writeFile(t, "secret", text)
		if err := os.Chmod(path, mode); err != nil {
			t.Fatal(err)
		}
		return path
	}
	tests := []struct {
		name, path, variable, want string
	}{
		{"hex file", secretFile(testSecret+"\n", 0o600), "", ""},
		{"file of a group", secretFile(testSecret, 0o640), "", ""},
		{"variable", "", testSecret, ""},
		{"base64", "", "WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo=", ""},
		{"base64 without padding", "", "WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo", ""},
		{"none", "", "", "openssl rand -hex 32"},
		{"both", "/s", testSecret, "keep one"},
		{"as containers mount it", secretFile(testSecret, 0o444), "", ""},
		{"short", "", testSecret[:62], "31 bytes: use 32 or more"},
		{"empty", secretFile("\n", 0o600), "", "there is no secret"},
		{"neither", "", "correct horse battery staple", "neither hex nor base64"},
		{"no file", "/no/such/secret", "", "/no/such/secret"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got, err := loadSecret(tt.path, tt.variable, zap.NewNop())
			switch {
			case tt.want == "" && (err != nil || !got.Equal(secret.Set{testSecretRaw})):
				t.Errorf("got %x, %v", got, err)
			case tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)):
				t.Errorf("%v, want %q", err, tt.want)
			}
			if err != nil && tt.variable != "" && strings.Contains(err.Error(), tt.variable) {
				t.Errorf("the error shows the secret: %v", err)
			}
		})
	}
}

func FuzzSecret(f *testing.F) {
	f.Add(testSecret)
	f.Add("WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo=")
	f.Fuzz(func(t *testing.T, text string) {
		set, err := secret.Parse(text)
		for _, b := range set {
			if len(b) < secret.Least {
				t.Fatalf("%q is taken for %d bytes", text, len(b))
			}
			if again, err := secret.Parse(hex.EncodeToString(b)); err != nil || string(again[0]) != string(b) {
				t.Fatalf("%q: not the same in hex: %v", text, err)
			}
		}
		if err == nil && len(set) == 0 {
			t.Fatalf("%q holds no secret, and is accepted", text)
		}
	})
}

// scriptedNode is a node whose end the test decides.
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

// serveScripted runs serve with a node until end has made it end.
func serveScripted(t *testing.T, stdin io.Reader, end func(n *scriptedNode, cancel func()), args ...string) (result, *scriptedNode) {
	t.Helper()
	t.Setenv("STARLING_SECRET", testSecret)
	ctx, cancel := context.WithCancel(t.Context())
	n := &scriptedNode{make(chan struct{}), make(chan error, 1), make(chan struct{})}
	w := &Env{Stdin: stdin, StartNode: func(context.Context, node.Config, *zap.Logger) (RunningNode, error) {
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
	if r.code != ExitFailure || !strings.Contains(r.err, "starling: the disk is gone") {
		t.Errorf("ended by itself: %+v", r)
	}
	<-n.closed

	in, leash := io.Pipe()
	r, _ = serveScripted(t, in, func(*scriptedNode, func()) { leash.Close() }, "--exit-with-stdin", "--log-format=console")
	if r.code != 0 || !strings.Contains(r.err, "INFO\tclosing") {
		t.Errorf("ended with standard input: %+v", r)
	}
}

// TestServeNotifiesSystemd: as a unit with Type=notify has it.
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
	received := func() string {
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
			states = append(states, received())
			close(n.ready)
			states = append(states, received(), received())
			cancel()
		})
	})
	asked.Wait()
	if got, want := strings.Join(append(states, received()), ", "), "STATUS=synced: catching up, STATUS=, READY=1, STOPPING=1"; got != want {
		t.Errorf("sent %q, want %q", got, want)
	}
}

func TestByteSize(t *testing.T) {
	for text, want := range map[string]byteSize{"0": 0, "4096": 4096, "4MiB": 4 << 20, "1 GiB": 1 << 30, "5MB": 5e6} {
		var got byteSize
		if err := got.UnmarshalText([]byte(text)); err != nil || got != want {
			t.Errorf("%q = %d, %v; want %d", text, got, err, want)
		}
	}
}
