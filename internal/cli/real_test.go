package cli

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/kv"
)

// TestRealCluster asks a node in a process of its own.
func TestRealCluster(t *testing.T) {
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	plan := devcluster.Plan{Nodes: 1, PortBase: freePortBase(t)}
	home := t.TempDir()
	program := newLabProgram(&Env{Stderr: io.Discard, Now: time.Now})
	node, err := program.Start(t.Context(), plan, home, program.Serve(plan, nil))
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := node.Stop(); err != nil {
			t.Error(err)
		}
	}()
	t.Run("reasons", func(t *testing.T) { testReasons(t, node.Endpoints()[0]) })
	t.Run("buckets", func(t *testing.T) { testBuckets(t, node.Endpoints()[0]) })
	t.Run("copies", func(t *testing.T) { testBucketCopies(t, node.Endpoints()[0]) })
	t.Run("HTTPS", func(t *testing.T) { testHTTPS(t, node.Endpoints()[0], filepath.Join(home, "secret")) })
	t.Run("backups", func(t *testing.T) { testBackups(t, node.Endpoints()[0]) })
	t.Run("access", func(t *testing.T) { testAccess(t, node.Endpoints()[0], filepath.Join(home, "secret")) })
	t.Run("stories", func(t *testing.T) {
		outside, err := client.New(node.Endpoints(), client.Config{Attempts: 2})
		if err != nil {
			t.Fatal(err)
		}
		defer outside.Close()
		testScenarios(t, outside)
	})
}

// Whatever a command reads first, it tells the reason as get does.
func testReasons(t *testing.T, endpoint string) {
	t.Helper()
	for _, flag := range []string{"--r=9", "--n=99", "--timeout=5m"} {
		get := starling(t, "", "get", "carts/ann", flag, "--endpoint", endpoint)
		reason, found := strings.CutPrefix(get.err, "starling: get carts/ann: ")
		if get.code != ExitUsage || !found || strings.Contains(reason, "status 400") {
			t.Fatalf("get %s: %+v", flag, get)
		}
		for _, args := range [][]string{{"put", "carts/ann", "milk"}, {"delete", "carts/ann"}} {
			r := starling(t, "", append(args, flag, "--endpoint", endpoint)...)
			if want := "starling: " + args[0] + " carts/ann: " + reason; r.err != want || r.code != ExitUsage {
				t.Errorf("%s %s: exit %d\n%swant\n%s", args[0], flag, r.code, r.err, want)
			}
		}
	}
}

// A closed cluster takes commands with a token, for what that allows, and those of who knows
// the secret.
func testAccess(t *testing.T, endpoint, secretFile string) {
	t.Helper()
	t.Setenv("STARLING_ENDPOINT", endpoint)
	admin := func(args ...string) string {
		t.Helper()
		r := starling(t, "", append(args, "--secret-file", secretFile)...)
		if r.code != 0 {
			t.Fatalf("%v: %+v", args, r)
		}
		return r.out
	}
	created := starling(t, "", "token", "create", "--role", "write", "--bucket", "carts", "--rate", "1000", "--secret-file", secretFile)
	made := created.out
	// Prometheus sends the whole content of a token file.
	if len(strings.Fields(made)) != 1 || !strings.Contains(created.err, "write carts, until 20") ||
		!strings.Contains(created.err, "known to n1") {
		t.Errorf("a token: %+v", created)
	}
	file := writeFile(t, "token", made)
	if out := admin("access", "close"); !strings.HasPrefix(out, "closed") {
		t.Errorf("closed: %s", out)
	}
	defer func() { _ = admin("access", "open") }()
	for _, c := range []struct {
		args []string
		says string // in vain; empty: it works
	}{
		{[]string{"put", "carts/ann", "milk"}, "--token-file"},
		{[]string{"status"}, "--token-file"},
		{[]string{"put", "carts/ann", "milk", "--token-file", file}, ""},
		{[]string{"status", "--token-file", file}, ""},
		{[]string{"status", "--key", "carts/ann", "--token-file", file}, ""},
		{[]string{"bench", "run", "--bucket", "carts", "--duration", "100ms", "--keys", "10", "--token-file", file}, ""},
		{[]string{"put", "other/ann", "milk", "--token-file", file}, "needs the role"},
		{[]string{"repair", "--token-file", file}, "needs the role admin"},
		{[]string{"repair", "--secret-file", secretFile}, ""},
		{[]string{"status", "--replicas", "--secret-file", secretFile}, ""},
		{[]string{"get", "carts/ann", "--secret-file", secretFile, "--token-file", file}, "keep one"},
		{[]string{"token", "revoke", "st_00000000", "--secret-file", secretFile}, "no token in force"},
	} {
		if r := starling(t, "", c.args...); (r.code == 0) != (c.says == "") || !strings.Contains(r.err, c.says) {
			t.Errorf("%v: %+v, want %q", c.args, r, c.says)
		}
	}
	if out := admin("token", "list"); !strings.Contains(out, made[:11]+"...  write  carts    1000") {
		t.Errorf("the list of tokens:\n%s", out)
	}
	admin("token", "revoke", strings.Fields(made)[0])
	t.Setenv("STARLING_TOKEN", strings.Fields(made)[0])
	if r := starling(t, "", "get", "carts/ann"); r.code != ExitFailure || !strings.Contains(r.err, "was revoked") {
		t.Errorf("with a revoked token: %+v", r)
	}
}

// Commands that trust the cluster speak HTTPS with all of its nodes; others get no answer.
func testHTTPS(t *testing.T, endpoint, secretFile string) {
	t.Helper()
	_, address, _ := strings.Cut(endpoint, "://")
	t.Setenv("STARLING_ENDPOINT", address)
	trusted := writeFile(t, "ca.pem", starling(t, "", "ca", "--secret-file", secretFile).out)
	for _, args := range [][]string{
		{"put", "carts/ann", "milk"}, {"get", "carts/ann"}, {"status"}, {"status", "--key", "carts/ann"}, {"status", "--replicas"}, {"repair"},
	} {
		if r := starling(t, "", append(args, "--ca", trusted)...); r.code != 0 {
			t.Errorf("%v: %+v", args, r)
		}
	}
	foreign := writeFile(t, "foreign.pem", starling(t, "", "ca", "--secret-file", writeFile(t, "secret", testSecret)).out)
	for _, args := range [][]string{{"get", "carts/ann", "--attempts=1"}, {"status"}} {
		if r := starling(t, "", append(args, "--ca", foreign)...); r.code != ExitNoResponse || !strings.Contains(r.err, "starling ca") {
			t.Errorf("%v by the authority of another cluster: %+v", args, r)
		}
	}
	if r := starling(t, "", "get", "carts/ann", "--ca", secretFile); r.code != ExitUsage || !strings.Contains(r.err, "holds no certificate") {
		t.Errorf("get by what is no authority: %+v", r)
	}
}

// TestScenarios: the cluster in memory that programs test with answers as a node does.
func TestScenarios(t *testing.T) { testScenarios(t, clienttest.New(t).Client) }

// testScenarios compares what a cluster answers with a golden file.
func testScenarios(t *testing.T, c *client.Client) {
	t.Helper()
	var all strings.Builder
	for _, story := range slices.Concat(valueScenarios, collectionScenarios) {
		fmt.Fprintf(&all, "%s\n  %s\n", story.name, strings.Join(runScenario(t, c, story), "\n  "))
	}
	checkGolden(t, "stories", all.String())
}

// A scenario is a number of requests on one key.
type scenario struct {
	name  string
	steps []func(*scenarioRun) (any, error)
}

// scenarioRun is a story being told.
type scenarioRun struct {
	t           *testing.T
	client      *client.Client
	key         kv.Key
	lastContext string // the last context
	lastETag    string // the last ETag
	id          kv.WriteID
}

func (k *scenarioRun) put(data string, w client.Write) (any, error) {
	v := client.Value{Data: []byte(data), ContentType: "text/plain", Meta: map[string]string{"Author": "ann"}}
	return k.recordWrite(k.client.Put(k.t.Context(), k.key, v, w))
}

func (k *scenarioRun) remove(w client.Write) (any, error) {
	return k.recordWrite(k.client.Delete(k.t.Context(), k.key, w))
}

func (k *scenarioRun) recordWrite(w client.Written, err error) (any, error) {
	if err == nil {
		k.lastContext, k.lastETag = w.Context, w.ETag
	}
	return fmt.Sprintf("siblings %d, tag %v, context %v", w.Siblings, w.ETag != "", w.Context != ""), err
}

func get(k *scenarioRun) (any, error) {
	o, err := k.client.Get(k.t.Context(), k.key, client.Read{})
	if k.lastContext = client.ContextOf(err); err == nil {
		k.lastContext, k.lastETag = o.Context, o.ETag
	}
	reported := make([]string, len(o.Siblings))
	for i, s := range o.Siblings {
		reported[i] = fmt.Sprintf("%s %s %s %v %s, modified %v, expires %v", s.Data, s.ContentType, slices.Sorted(maps.Keys(s.Meta)),
			s.Meta["author"], s.Checksum, time.Since(s.Modified) < time.Minute, !s.Expires.IsZero())
	}
	slices.Sort(reported) // siblings have no order
	return reported, err
}

func head(k *scenarioRun) (any, error) {
	s, err := k.client.Head(k.t.Context(), k.key, client.Read{})
	return fmt.Sprintf("siblings %d, length %d, type %s, sum %s, tag as before %v, context as before %v",
		s.Siblings, s.Length, s.ContentType, s.Checksum, s.ETag == k.lastETag, s.Context == k.lastContext), err
}

// list tells the keys that begin with that of the story and with it: some of any bytes.
func list(l client.List) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		other := k.key
		other.Name += " +%\xff"
		if _, err := k.client.Put(k.t.Context(), other, client.Value{}, client.Write{}); err != nil {
			return nil, err
		}
		names := []string{}
		l.Prefix = k.key.Name
		for key, err := range k.client.List(k.t.Context(), k.key.Bucket, l) {
			if err != nil {
				return names, err
			}
			names = append(names, key.Name)
		}
		return fmt.Sprintf("%q", names), nil
	}
}

func put(data string, w client.Write) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) { return k.put(data, w) }
}

// putWithContext writes with the context of the last answer.
func putWithContext(data string) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) { return k.put(data, client.Write{Context: k.lastContext}) }
}

func putWithID(id func(*scenarioRun) kv.WriteID, data string) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) { return k.put(data, client.Write{Blind: true, WriteID: id(k)}) }
}

func sameID(k *scenarioRun) kv.WriteID { return k.id }

func oldID(*scenarioRun) kv.WriteID {
	return kv.NewWriteID(time.Now().Add(-time.Hour), func() uint64 { return 1 })
}

var blind = client.Write{Blind: true}

var valueScenarios = []scenario{
	{"a value", []func(*scenarioRun) (any, error){get, head, put("milk", client.Write{}), get, head, put("eggs", client.Write{}), get}},
	{"siblings", []func(*scenarioRun) (any, error){
		put("milk", blind), put("eggs", blind), put("eggs", blind), get, head, putWithContext("all"), get, head,
	}},
	{"a writer that never reads", []func(*scenarioRun) (any, error){put("milk", blind), put("eggs", blind), putWithContext("flour"), putWithContext("tea"), get}},
	{"a writer that goes on", []func(*scenarioRun) (any, error){put("milk", blind), putWithContext("eggs"), putWithContext("tea"), get}},
	{"deletes", []func(*scenarioRun) (any, error){
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		func(k *scenarioRun) (any, error) { return k.remove(blind) },
		put("milk", client.Write{}),
		func(k *scenarioRun) (any, error) { return k.remove(blind) },
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		get, head, put("eggs", client.Write{}), get,
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Overwrite: true}) },
		get,
	}},
	{"a delete beside a write", []func(*scenarioRun) (any, error){
		put("milk", client.Write{}), get, put("eggs", blind),
		func(k *scenarioRun) (any, error) {
			get, err := k.client.Get(k.t.Context(), k.key, client.Read{})
			return len(get.Siblings), err
		},
		put("tea", client.Write{}), get, put("late", blind), get,
	}},
	{"a foreign context", []func(*scenarioRun) (any, error){
		put("milk", client.Write{Context: "nonsense"}),
		func(k *scenarioRun) (any, error) {
			other := k.key
			other.Name += "'"
			w, err := k.client.Put(k.t.Context(), other, client.Value{}, blind)
			if err != nil {
				return nil, err
			}
			return k.put("milk", client.Write{Context: w.Context})
		},
	}},
	{"write ids", []func(*scenarioRun) (any, error){
		putWithID(sameID, "milk"), putWithID(sameID, "milk"), get, putWithID(sameID, "eggs"), get, putWithID(oldID, "tea"),
		put("all", client.Write{}), putWithID(sameID, "milk"), get,
	}},
	{"conditions", []func(*scenarioRun) (any, error){
		put("x", client.Write{Blind: true, IfMatch: "*"}),
		put("milk", client.Write{Blind: true, IfNoneMatch: "*"}),
		put("eggs", client.Write{Blind: true, IfNoneMatch: "*"}),
		get,
		func(k *scenarioRun) (any, error) { return k.put("tea", client.Write{Blind: true, IfMatch: k.lastETag}) },
		put("x", client.Write{Blind: true, IfMatch: `"0123456789abcdef"`}),
		get,
		func(k *scenarioRun) (any, error) {
			return k.put("x", client.Write{Blind: true, IfNoneMatch: k.lastETag})
		},
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Blind: true, IfMatch: k.lastETag}) },
		put("again", client.Write{Blind: true, IfNoneMatch: "*"}),
		get,
	}},
	{"overwriting", []func(*scenarioRun) (any, error){put("milk", blind), put("eggs", blind), put("tea", client.Write{Overwrite: true}), get}},
	{"times to live", []func(*scenarioRun) (any, error){
		put("milk", client.Write{TTL: time.Hour}), get, put("x", client.Write{TTL: time.Millisecond}),
	}},
	{"too much", []func(*scenarioRun) (any, error){put(strings.Repeat("x", 4<<20+1), blind), put(strings.Repeat("x", 4<<20), blind), head}},
	{"lists", []func(*scenarioRun) (any, error){
		list(client.List{}), put("milk", client.Write{}), list(client.List{}), list(client.List{Siblings: true}), put("eggs", blind),
		list(client.List{Siblings: true}), list(client.List{Page: 2000}),
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		list(client.List{}),
	}},
	{"an update", []func(*scenarioRun) (any, error){
		put("milk", blind), put("eggs", blind),
		func(k *scenarioRun) (any, error) {
			return k.recordWrite(k.client.Update(k.t.Context(), k.key, func(o client.Object) (client.Value, error) {
				return client.Value{Data: fmt.Append(nil, len(o.Siblings))}, nil
			}, client.Write{}))
		},
		get,
	}},
}

// runScenario returns what a client of a cluster is told in a story.
func runScenario(t *testing.T, c *client.Client, s scenario) []string {
	t.Helper()
	k := &scenarioRun{t: t, client: c, key: kv.Key{Bucket: "stories", Name: s.name}, id: kv.NewWriteID(time.Now(), func() uint64 { return 7 })}
	reported := make([]string, 0, len(s.steps))
	for _, step := range s.steps {
		what, err := step(k)
		line := fmt.Sprint(what)
		if e, ok := errors.AsType[*client.Error](err); ok {
			line = fmt.Sprintf("%s: %s, outcome %q, context %v", e.Op, client.CodeOf(err), e.Outcome, client.ContextOf(err) != "")
		}
		reported = append(reported, line)
	}
	return reported
}
