//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/node/standby"
)

// standbySite is a cluster with a secret of its own, which is a primary or a standby in turn.
type standbySite struct {
	*clustertest.Cluster

	nodes []*clustertest.Node
}

func newStandbySite(t *testing.T, size int, flags ...string) *standbySite {
	t.Helper()
	s := &standbySite{Cluster: clustertest.New(t, size, size)}
	s.Redis = true
	s.check(os.WriteFile(s.DataDir("secret"), fmt.Appendf(nil, "%064x", time.Now().UnixNano()), 0o600))
	for i := range size {
		s.nodes = append(s.nodes, s.NewNode(i, flags...))
	}
	return s
}

func (s *standbySite) check(err error) {
	if s.T.Helper(); err != nil {
		s.T.Fatal(err)
	}
}

func (s *standbySite) tryCommand(line string) (string, error) {
	return s.CLI(s.nodes[0].URL, append(strings.Fields(line), "--secret-file="+s.DataDir("secret"))...)
}

func (s *standbySite) runCommand(line string) string {
	s.T.Helper()
	out, err := s.tryCommand(line)
	if err != nil {
		s.T.Fatalf("broken: starling %.80s: %v\n%s\n%s", line, err, out, s.nodes[0].Log())
	}
	return out
}

func (s *standbySite) expectOutput(line, want string) {
	s.T.Helper()
	if out, _ := s.tryCommand(line); !strings.Contains(out, want) {
		s.T.Errorf("broken: starling %s does not print %q:\n%s", line, want, out)
	}
}

func (s *standbySite) awaitOutput(line, want string) {
	s.T.Helper()
	if !clustertest.Poll(func() bool {
		pause(s.T, 300*time.Millisecond)
		out, _ := s.tryCommand(line)
		return strings.Contains(out, want)
	}) {
		s.expectOutput(line, want)
		s.T.FailNow()
	}
}

func (s *standbySite) startFollower(arguments string) (stop func(os.Signal)) {
	args := append(strings.Fields("backup follow "+arguments), "--endpoint="+s.nodes[0].URL, "--secret-file="+s.DataDir("secret"))
	p, err := devcluster.StartProcess(exec.CommandContext(s.T.Context(), clustertest.Binary, args...), s.DataDir("follower.log"), nil)
	s.check(err)
	return func(signal os.Signal) {
		if p.Signal(signal); !p.Wait().Success() && signal != os.Kill {
			s.T.Fatalf("broken: the follower stored no last point: %s", p.LogTail(10))
		}
	}
}

func (s *standbySite) destroyNodes() {
	for _, n := range s.nodes {
		n.Kill()
	}
	for _, n := range s.nodes {
		s.check(os.RemoveAll(n.DataDir()))
	}
}

func (s *standbySite) startStandby(repository string) {
	for _, n := range s.nodes {
		n.Start("--standby=" + repository)
	}
}

// awaitCaughtUp waits until so many nodes have every write from before the call.
func (s *standbySite) awaitCaughtUp(count int) {
	s.T.Helper()
	since, out := time.Now(), ""
	if !clustertest.Poll(func() bool {
		pause(s.T, 500*time.Millisecond)
		var status standby.Status
		out, _ = s.tryCommand("standby status -o json")
		isBehind := func(n standby.NodeStatus) bool { return n.Point == nil || n.Point.Oldest.Before(since) }
		return json.Unmarshal([]byte(out), &status) == nil && len(slices.DeleteFunc(status.Nodes, isBehind)) == count
	}) {
		s.T.Fatalf("broken: the standby does not catch up: %s\n%s", out, s.nodes[0].Log())
	}
}

func (s *standbySite) connectRedis(node, db int) *redis.Client {
	c := redis.NewClient(&redis.Options{Addr: s.nodes[node].Redis, DB: db, MaxRetries: -1, ReadTimeout: time.Minute, PoolSize: 64})
	s.T.Cleanup(func() { _ = c.Close() })
	return c
}

func expectRefusedStart(n *clustertest.Node, want string, flags ...string) {
	n.T.Helper()
	if n.Start(flags...); n.BecomesReady() || !strings.Contains(n.Log(), want) {
		n.T.Fatalf("broken: %s does not refuse to start with %q:\n%s", n.Name, want, n.Log())
	}
}

// standbyFeatures has commands for the primary, and a command whose output after the promotion must contain a text.
var standbyFeatures = []struct{ name, writes, read, want string }{
	{"siblings", "", "get plain/siblings", "second"},
	{"large values", "put plain/large " + strings.Repeat("x", 100_000) + "end", "get plain/large", "xend"},
	{"batches", "", "get plain/batch", "batched"},
	{"last write wins", "bucket set lww --policy lww; put lww/k old; put lww/k new", "export lww", `"lww"`},
	{"TTLs", "bucket set ttl --ttl 2h; put ttl/k v; put ttl/k renewed", "export ttl", "expires"},
	{"sets", "set add types/s a b; set remove types/s a", "set list types/s", "b"},
	{"hashes", "hash set types/h name=Ann", "hash get types/h name", "Ann"},
	{"sorted sets", "zset set types/z ann=12.5", "zset list types/z", "12.5"},
	{"counters", "counter add types/c 40; counter add types/c 2", "counter add types/c 100", "142"},
	{"homes and expiry", "bucket set h~one --home; counter add h~one/c 76; expire h~one/c 3h", "counter add h~one/c 1", "77"},
	{"weak quorums", "put plain/weak sloppily --w 1 --sloppy", "get plain/weak", "sloppily"},
	{"a request's own n", "put own/k single --n 1", "get own/k --n 1", "single"},
	{"a bucket's n", "bucket set two --n 2; put two/k double --w all", "get two/k --r all", "double"},
	{"garbage collection", "bucket set gc --reap-after 10m --replicas-only", "export gc", `"replicas_only":true`},
	{"limits", "bucket set small --max-value 4 --max-siblings 2", "put small/k 12345", "too_large"},
	{"quotas", "put full/k 0123456789abcdef; bucket set full --quota 10B", "put full/more v", "quota"},
	{"policy changes", "bucket set changed --max-siblings 9; bucket set changed --policy lww", "export changed", `"lww"`},
	{"deleted buckets", "bucket delete gone --with-keys --yes", "get gone/k", "not_found"},
	{"locks", "put locks/k ann --exclusive --ttl 1h", "put locks/k bob --exclusive", "precondition"},
	{"atomic batches", "", "list h~one", "credit\ndebit"},
	{"per-zone quorums", "put plain/zone nearby --w local_quorum", "get plain/zone --r local_quorum", "nearby"},
	{"import", "", "get imported/k", "milk"},
	{"copy", "bucket set copied --policy siblings; bucket copy plain copied --non-atomic", "get copied/weak", "sloppily"},
	{"merging restores", "", "get restored/k", "merged"},
	{"linked data", "", "get linked/k", "remote"},
	{"links are not copied", "", "counter add linked/c 4711", "4711"},
	{"listings", "", "list plain", "siblings"},
}

// TestStandbyPlannedSwitch follows docs/standby.md to an encrypted standby of another size, and back.
func TestStandbyPlannedSwitch(t *testing.T) {
	t.Parallel()
	there, back, keyFile := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "key")
	flags := []string{"--redis-mode=standalone", "--zone=a", "--standby-key-file=" + keyFile}
	east := newStandbySite(t, 3, append([]string{"--partitions=16"}, flags...)...)
	west, withKey := newStandbySite(t, 4, flags...), " --key-file="+keyFile
	key, err := age.GenerateX25519Identity() //nolint:staticcheck // age-keygen creates such keys by default
	east.check(err)
	east.check(os.WriteFile(keyFile, []byte(key.String()), 0o600))
	clustertest.StartAll(east.nodes...)
	east.runCommand("bucket set gone --policy lww")
	east.runCommand("put gone/k v")
	east.runCommand("put undo/k right")
	east.runCommand("backup create " + there + withKey)
	stopFollower := east.startFollower(there + withKey + " --every 500ms")
	west.startStandby(there)
	west.awaitCaughtUp(4)
	west.checkRefusals()

	rewind := "backup restore " + there + withKey + " --rewind --writers-stopped --bucket undo --at " + time.Now().Format(time.RFC3339Nano)
	for _, value := range []string{"first", "second"} {
		clustertest.Send(http.MethodPut, east.nodes[0].Listen, "/v1/kv/plain/siblings", value)
	}
	clustertest.Send(http.MethodPost, east.nodes[0].Listen, "/v1/batch", `{"requests": [{"put": "plain/batch", "value": "batched"}]}`)
	for _, f := range standbyFeatures {
		for line := range strings.FieldsFuncSeq(f.writes, func(r rune) bool { return r == ';' }) {
			east.runCommand(line)
		}
	}
	for _, db := range []int{0, 9} {
		east.check(east.connectRedis(0, db).RPush(t.Context(), "list", "a", "b").Err())
	}
	east.runCommand("put undo/k wrong")
	east.runCommand(rewind)
	var read struct {
		Context string `json:"context"`
	}
	east.check(json.Unmarshal([]byte(east.runCommand("get plain/weak -o json")), &read))
	east.receiveFromThirdCluster()
	checkClient := east.runHTTPClient()
	exported := east.runCommand("export plain")

	west.expectOutput("standby promote --yes", "the primary is still running")
	east.runCommand("put last/k final")
	stopFollower(os.Interrupt)
	t.Log(west.runCommand("standby promote --yes"))
	west.expectOutput("standby promote", "promoted from")
	west.awaitOutput("get last/k --r all", "final")
	checkClient(west)
	for _, f := range standbyFeatures {
		if f.name == "quotas" { // the nodes must measure the bucket first
			west.awaitOutput(f.read, f.want)
		}
		west.expectOutput(f.read, f.want)
	}
	west.expectOutput("export plain", exported[strings.Index(exported, "\n")+1:])
	west.expectOutput("put plain/weak v --context "+read.Context, "context")
	west.expectOutput("get undo/k", "right")
	for _, db := range []int{0, 9} {
		if length, err := west.connectRedis(1, db).RPush(t.Context(), "list", "c").Result(); length != 3 {
			t.Errorf("broken: the list in database %d has %d elements: %v", db, length, err)
		}
	}
	west.runCommand("put undo/k again")

	for _, n := range east.nodes {
		n.Stop()
	}
	expectRefusedStart(east.nodes[0], "holds the data of a cluster", "--standby="+back)
	east.destroyNodes()
	east.startStandby(back)
	east.awaitOutput("doctor", "there is no backup")
	west.runCommand("access close") // without --with-tokens
	stopFollower = west.startFollower(back + withKey + " --every 500ms")
	east.awaitCaughtUp(3)
	stopFollower(os.Interrupt)
	east.expectOutput("standby promote --yes", standby.TokensMissing)
	east.expectOutput("get undo/k", "again")
	if status, _ := clustertest.Send(http.MethodGet, east.nodes[0].Listen, "/v1/kv/undo/k", ""); status != http.StatusUnauthorized {
		t.Errorf("broken: a request without a token has the status %d", status)
	}
}

func (s *standbySite) checkRefusals() {
	t, n := s.T, s.nodes[0]
	for _, c := range [][4]string{
		{http.MethodPut, n.Listen, "/v1/kv/b/k", "503 is a standby"},
		{http.MethodPost, n.Listen, "/v1/counter/b/k", "503 not_applied"},
		{http.MethodGet, n.Listen, "/readyz?synced", "503 is a standby"},
		{http.MethodGet, n.Listen, "/livez", "200 ok"},
		{http.MethodGet, n.Admin, "/", "200 n2 is following"},
		{http.MethodPost, n.Admin, "/v1/standby/promote?force=true", "401 token"},
	} {
		if status, text := clustertest.Send(c[0], c[1], c[2], ""); strconv.Itoa(status) != c[3][:3] || !strings.Contains(text, c[3][4:]) {
			t.Errorf("broken: %v: %d %s", c, status, text)
		}
	}
	probe, err := http.NewRequest(http.MethodGet, n.URL+"/readyz?synced", http.NoBody)
	s.check(err)
	probe.Header.Set("Allow-Standby", "true")
	response, err := clustertest.HTTPClient.Do(probe)
	s.check(err)
	defer response.Body.Close()
	if lag := n.Metric("starling_standby_lag_seconds"); lag <= 0 || lag > 60 || response.StatusCode != http.StatusOK {
		t.Errorf("broken: the lag is %v, and the chart's probe gets %s", lag, response.Status)
	}
	if err := s.connectRedis(0, 0).Get(t.Context(), "k").Err(); !strings.Contains(fmt.Sprint(err), standby.Refusal) {
		t.Errorf("broken: a Redis client gets %v", err)
	}
	s.runCommand("doctor")
	s.runCommand("cluster ok-to-stop --self")
	s.expectOutput("status", standby.Refusal)
}

// TestStandbyDisaster loses the primary and its repository. One node of the standby has been wiped, and another one is down.
func TestStandbyDisaster(t *testing.T) {
	t.Parallel()
	repository := t.TempDir()
	east := newStandbySite(t, 3, "--partitions=16", "--access=closed")
	west, asStandby := newStandbySite(t, 3, "--partitions=16", "--rejoin-empty"), "--standby="+repository
	wiped, late := west.nodes[1], west.nodes[2]
	clustertest.StartAll(east.nodes...)
	var created struct {
		Token string `json:"token"`
	}
	out := east.runCommand("token create --role write -o json")
	_, fields, _ := strings.Cut(out, "{")
	east.check(json.NewDecoder(strings.NewReader("{" + fields)).Decode(&created))
	east.check(os.WriteFile(west.DataDir("token"), []byte(created.Token), 0o600))
	east.runCommand("put b/deleted v")
	stopFollower := east.startFollower(repository + " --every 500ms --with-tokens")
	west.startStandby(repository)
	west.awaitCaughtUp(3)
	wiped.Stop()
	west.check(os.RemoveAll(wiped.DataDir()))
	wiped.Start(asStandby, "--redis-buckets=other")
	west.awaitCaughtUp(3)
	west.expectOutput("doctor", "n2: it cannot be promoted")
	west.expectOutput("standby promote --yes --force", "n2: its settings would hide data of the primary: restart it with --redis-buckets=")
	wiped.Stop()
	wiped.Start(asStandby, "--redis-buckets=")
	late.Kill()
	expectRefusedStart(late, "has not been promoted")
	east.runCommand("delete b/deleted")
	east.runCommand("put b/kept precious")
	west.awaitCaughtUp(2)

	east.destroyNodes()
	stopFollower(os.Kill)
	pause(t, 4*time.Second) // both nodes load the last point
	west.check(os.RemoveAll(repository))
	west.expectOutput("standby promote --yes", "add --force")
	t.Log(west.runCommand("standby promote --yes --force"))
	if status, text := clustertest.Send(http.MethodGet, wiped.Listen, "/readyz", ""); status != http.StatusOK {
		t.Errorf("broken: the promotion has returned before all nodes are ready: %s", text)
	}
	west.MustCLI(west.nodes[0].URL, "get", "b/kept", "--token-file="+west.DataDir("token"))
	if out, err := east.CLI(west.nodes[0].URL, "get", "b/kept", "--secret-file="+east.DataDir("secret"), "--attempts=1"); err == nil {
		t.Errorf("broken: the primary's secret works: %s", out)
	}
	late.Start(asStandby)
	west.awaitOutput("get b/kept --r all", "precious")
	west.expectOutput("get b/deleted --r all", "not_found")
	late.Stop()
	expectRefusedStart(late, "holds the data of a cluster", "--standby="+t.TempDir())
	late.Start(asStandby)
	late.AwaitReady()
	wiped.Stop()
	west.check(os.RemoveAll(wiped.DataDir()))
	wiped.Start(asStandby)
	wiped.AwaitReady()
	west.awaitOutput("get b/kept --r all", "precious")
}
