//go:build e2e

package chaos

import (
	"flag"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

var recordTo = flag.String("write-archive", "", "write an archive of sample data to this file, to record a release")

const (
	backupDir, exportDir     = "backup", "exports"
	pointsDir, dumpDir       = "points", "dumps"
	pendingDB, pendingBucket = 2, "redis-2~slot"
)

// sampleBuckets are the buckets whose exports a new archive holds.
var sampleBuckets = []string{"plain", taggedBucket, queueBucket, ordersBucket}

// dumpedKeys are the Redis keys whose DUMP payloads an archive holds.
var dumpedKeys = []string{"value", "counter", "hash", "set", "zset", "visitors", "{q}ready", "stream"}

// recordRelease writes an archive with the data directories of three nodes, a backup, restore points, exports and DUMP payloads.
// It needs Linux and GNU tar.
func recordRelease(t *testing.T, archive string) {
	t.Helper()
	s := clustertest.New(t, founders, founders)
	s.Redis = true
	// Nodes remember their peers' addresses. Use a loopback address at which they will never find another test's nodes.
	s.Host = func(int) string { return "127.0.4.1" }
	nodes := s.StartFounders(longTimeout, "--partitions=16")
	awaitStable(nodes)
	web := &rawClient{t: t, nodes: s.Endpoints(), http: clustertest.HTTPClient}
	for _, node := range nodes {
		clustertest.Await(t, node.Name+" uses blob files", func() bool {
			web.mustSend(http.MethodPut, "/kv/plain/blob?overwrite=true&w=all", strings.Repeat("blob ", 4000))
			files, _ := filepath.Glob(filepath.Join(node.DataDir(), "engine", "blobs", "*.blob")) // the pattern is valid
			return len(files) > 0
		})
	}
	s.MustCLI(nodes[0].URL, "bucket", "set", ordersBucket, "--reap-after=2h", "--replicas-only", "--quota=1GB")
	for _, name := range []string{taggedBucket, pendingBucket} { // a new database would be one key group
		s.MustCLI(nodes[0].URL, "bucket", "set", name, "--policy=lww", "--home", "--reap-after=5m")
	}
	writeCompressedOrders(nodes, 0)
	s.MustCLI(nodes[0].URL, "bucket", "set", "sessions", "--ttl="+longestTTL)
	writeCrossedRetries(web, nodes)
	site := &standbySite{Cluster: s, nodes: nodes}
	site.runCommand("token create --role read --label checkout")
	site.runCommand("put plain/deleted outdated") // a restore point must remove this value from the follower's backup
	stopFollower := site.startFollower(s.DataDir(pointsDir) + " --every=1s --with-tokens")
	clustertest.Await(t, "the follower has a backup", func() bool { return hasOutdatedValue(s) })
	writeExpiries(web)
	writeOverwrites(web, nodes)
	writeSampleData(web, nodes[0])
	site.runCommand("bucket set " + queueBucket + " --quota=1GB") // its saved totals include collections and future expiries
	stopFollower(os.Interrupt)
	site.recordBackup()
	if err := os.Mkdir(filepath.Join(s.Dir, exportDir), 0o700); err != nil {
		t.Fatal(err)
	}
	for _, bucket := range sampleBuckets {
		if err := os.WriteFile(exportPath(s, bucket), exportBucket(nodes[0], bucket), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	site.recordDumps()
	site.recordLink()
	interruptCluster(t, nodes[0], nodes[1], nodes[2])
	mustRun(s, "tar", "--sparse", "--hole-detection=raw", "-czf", archive, "-C", s.Dir,
		"n1", "n2", "n3", backupDir, pointsDir, exportDir, dumpDir)
}

// recordBackup takes a backup, and leaves the claim of its ID in the repository, as credentials that cannot delete files do.
// The claim exists only for a moment, so recordBackup starts over until it has made a hard link to that file.
func (s *standbySite) recordBackup() {
	repository, kept := s.DataDir(backupDir), s.DataDir("claim")
	var claim string
	clustertest.Await(s.T, "the claim of a backup is kept", func() bool {
		s.check(os.RemoveAll(repository))
		var hasEnded atomic.Bool
		var watcher sync.WaitGroup
		watcher.Go(func() {
			for claim == "" && !hasEnded.Load() {
				if files := listClaims(repository); len(files) > 0 && os.Link(files[0], kept) == nil {
					claim = files[0]
				}
			}
		})
		out, err := s.tryCommand("backup create --with-tokens " + repository)
		hasEnded.Store(true)
		if watcher.Wait(); err != nil {
			s.T.Fatalf("backup create: %v\n%s", err, out)
		}
		return claim != ""
	})
	s.check(os.Rename(kept, claim))
}

func listClaims(repository string) []string {
	files, _ := filepath.Glob(filepath.Join(repository, "claims", "*.zst")) // the pattern is valid
	return files
}

func (s *standbySite) recordDumps() {
	s.check(os.Mkdir(s.DataDir(dumpDir), 0o700))
	r := dialRedis(s.T, s.nodes[0].Redis, queueDB)
	for _, key := range dumpedKeys {
		payload, err := r.Dump(s.T.Context(), key).Bytes()
		s.check(err)
		s.check(os.WriteFile(filepath.Join(s.Dir, dumpDir, key), payload, 0o600))
	}
}

// recordLink leaves the cluster with a link to a stopped cluster, and with a key that it has received from there.
func (s *standbySite) recordLink() {
	peer := &standbySite{Cluster: clustertest.New(s.T, 1, 1)}
	peer.Host = s.Host
	peer.nodes = peer.StartFounders(longTimeout, "--partitions=16", "--default-n=1")
	west := &linkSite{standbySite: peer, name: "west"}
	west.joinBucket(&linkSite{standbySite: s, name: "east"})
	west.runCommand("put " + linkedBucket + "/ann milk")
	s.awaitOutput("get "+linkedBucket+"/ann", "milk")
	peer.nodes[0].Stop()
}

func exportPath(s *clustertest.Cluster, bucket string) string {
	return filepath.Join(s.Dir, exportDir, bucket+".jsonl")
}

func exportBucket(node *clustertest.Node, bucket string) []byte {
	node.T.Helper()
	var messages strings.Builder
	export := exec.CommandContext(node.T.Context(), clustertest.Binary, "export", bucket, "--endpoint="+node.URL)
	export.Stderr = &messages
	lines, err := export.Output()
	if err != nil {
		node.T.Fatalf("export %s: %v: %s", bucket, err, messages.String())
	}
	return lines
}

func largeSample() string { return strings.Repeat("large ", 350_000) }

// writeSampleData stores every type of data over HTTP and in two Redis databases. A new type needs a line here. The
// comparison of exports then covers it, whereas [checkSampleData] reads only the keys that all archives have.
func writeSampleData(web *rawClient, node *clustertest.Node) {
	t := web.t
	t.Helper()
	for _, request := range [][3]string{
		{http.MethodPut, "/kv/plain/expired?ttl=1s", "gone"},
		{http.MethodPut, "/kv/plain/value", "milk"},
		{http.MethodPut, "/kv/plain/binary%FF", "\x00\xff"},
		{http.MethodPut, "/kv/plain/siblings", "milk"},
		{http.MethodPut, "/kv/plain/siblings", "eggs"},
		{http.MethodPut, "/kv/plain/large", largeSample()},
		{http.MethodPut, "/kv/plain/lock?exclusive=true", "held"},
		{http.MethodPut, "/kv/plain/deleted", "gone"},
		{http.MethodDelete, "/kv/plain/deleted?overwrite=true", ""},
		{http.MethodPost, "/counter/plain/counter", `{"add": 5}`},
		{http.MethodPost, "/set/plain/set", `{"add": ["milk", "tea", "eggs"]}`},
		{http.MethodPost, "/set/plain/set", `{"remove": ["eggs"]}`},
		{http.MethodPost, "/hash/plain/hash", `{"set": {"name": "Ann"}, "add": {"logins": 3}}`},
		{http.MethodPost, "/zset/plain/zset", `{"set": {"ann": 12.5, "cid": 3}}`},
		{http.MethodPost, "/expire/plain/zset", `{"ttl": "never"}`}, // any TTL that HTTP accepts would pass within ten years
	} {
		web.mustSend(request[0], request[1], request[2])
	}
	jobs := make([]string, 300)
	for i := range jobs {
		jobs[i] = strconv.Itoa(i + 1)
	}
	for _, db := range []int{taggedDB, queueDB} {
		r := dialRedis(t, node.Redis, db)
		requireReply(t, r, "OK", "SET", "large", largeSample())
		for _, line := range []string{
			"SET value milk", "INCRBY counter 5", "SET deleted gone", "DEL deleted",
			"SET expired gone EX 1", "SET expiring tea EXAT 4102444800",
			"HSET hash name Ann", "HINCRBY hash logins 3", "EXPIREAT hash 4102444800",
			"SADD set milk eggs", "SREM set eggs", "SADD long " + strings.Repeat("member", 400),
			"ZADD zset 12.5 ann 3 cid", "PFADD visitors ann bob cid",
			"RPUSH {q}ready " + strings.Join(jobs, " "), "LMOVE {q}ready {q}active LEFT RIGHT", "MSET {q}first a {q}second b",
			"XADD stream 1-1 job a", "XADD stream 2-1 job b", "XGROUP CREATE stream workers 0",
			"XREADGROUP GROUP workers ann COUNT 1 STREAMS stream >",
		} {
			if err := r.Do(t.Context(), splitCommand(line)...).Err(); err != nil {
				t.Fatalf("%.40s: %v", line, err)
			}
		}
	}
	now := time.Now()
	putAsRetry(web, node, "plain/retried-by-client?w=all", "milk", kv.NewWriteID(now, rand.Uint64))
	putAsRetry(web, node, "plain/retried-by-node?w=all", "milk", kv.NewForwardingID(now, rand.Uint64))
	putAsRetry(web, node, "plain/retried-early?w=all", "milk", kv.NewWriteID(now.Add(time.Minute), rand.Uint64))
	putAsRetry(web, node, queueBucket+"/retried-at-home?overwrite=true", "milk", kv.NewWriteID(now, rand.Uint64))
	pause(t, 2*time.Second) // the short TTLs pass
}

// putAsRetry sends a write with an ID but no attempt number. It counts as a retry, and so leaves a marker in the record.
func putAsRetry(web *rawClient, node *clustertest.Node, target, value string, id kv.WriteID) {
	web.t.Helper()
	clustertest.Await(web.t, node.Name+" accepts "+target, func() bool {
		return web.send(web.t.Context(), node.URL, http.MethodPut, "/kv/"+target, value, id.String()).ok()
	})
}

// writeCrossedRetries stores two writes in one order on the first node, and in the opposite order on the others. Each has then replaced
// the other, so the merged record keeps both, with a marker. While the first node is alone, it also runs [writeWithoutMajority].
func writeCrossedRetries(web *rawClient, nodes []*clustertest.Node) {
	const key = "plain/retried-crosswise"
	first, second := kv.NewWriteID(time.Now().Add(-time.Millisecond), rand.Uint64), kv.NewWriteID(time.Now(), rand.Uint64)
	web.mustSend(http.MethodPost, "/set/expiring/renewed-alone?w=all&ttl=3000d", `{"add": ["milk"]}`)
	nodes[1].Stop()
	nodes[2].Stop()
	putAsRetry(web, nodes[0], key+"?w=1", "milk", first)
	putAsRetry(web, nodes[0], key+"?w=1&overwrite=true", "eggs", second)
	writeWithoutMajority(&rawClient{t: web.t, nodes: []string{nodes[0].URL}, http: web.http})
	nodes[0].Stop()
	clustertest.StartAll(nodes[1:]...)
	putAsRetry(web, nodes[1], key+"?w=2", "eggs", second)
	putAsRetry(web, nodes[1], key+"?w=2&overwrite=true", "milk", first)
	clustertest.StartAll(nodes[0])
	awaitStable(nodes)
	web.awaitAgreement("/kv/" + key + "?")
}

// longestTTL is about the longest that HTTP accepts. Exports change when it passes, so its keys are in buckets without a recorded export.
const longestTTL = "3650d"

// writeWithoutMajority stores the forms of counters and expiries that a replica uses if it may have missed an earlier write.
func writeWithoutMajority(alone *rawClient) {
	alone.t.Helper()
	alone.mustSend(http.MethodPost, "/counter/plain/counted-alone?w=1", `{"add": 7}`)
	alone.mustSend(http.MethodPost, "/set/expiring/renewed-alone?w=1&ttl="+longestTTL, `{"add": ["tea"]}`)
	alone.mustSend(http.MethodPost, "/set/sessions/default-alone?w=1", `{"add": ["milk", "tea"]}`)
}

// writeExpiries gives sets an expiry in each way: with a change, through the TTL of a value under the same key, and by deleting
// that value. The keys in the bucket plain expire during the recording.
func writeExpiries(web *rawClient) {
	web.t.Helper()
	const items = `{"add": ["milk", "tea"]}`
	for bucket, ttl := range map[string]string{"plain": "2s", "expiring": longestTTL} {
		web.mustSend(http.MethodPost, "/set/"+bucket+"/renewed?w=all&ttl="+ttl, items)
		for _, key := range []string{bucket + "/beside-value", bucket + "/beside-deleted-value"} {
			web.mustSend(http.MethodPost, "/set/"+key+"?w=all", items)
			web.mustSend(http.MethodPut, "/kv/"+key+"?w=all&ttl="+ttl, "eggs")
		}
		web.mustSend(http.MethodDelete, "/kv/"+bucket+"/beside-deleted-value?w=all&overwrite=true", "")
	}
	web.mustSend(http.MethodPost, "/set/sessions/default?w=all", items)
}

// writeOverwrites stores values that a concurrent overwrite hides, and the notice that an overwrite leaves for a large value on
// a single replica.
func writeOverwrites(web *rawClient, nodes []*clustertest.Node) {
	web.t.Helper()
	clustertest.Await(web.t, "overwrites overlap", func() bool {
		var writers sync.WaitGroup
		for _, node := range nodes {
			id := kv.NewWriteID(time.Now(), rand.Uint64)
			header := http.Header{"X-Starling-Write-Id": {id.String()}, "X-Starling-Attempt": {"1"}}
			writers.Go(func() {
				web.sendWithHeader(web.t.Context(), node.URL, http.MethodPut, "/kv/plain/raced?overwrite=true&w=all", node.Name, header)
			})
		}
		writers.Wait()
		return len(describeCopy(nodes[0], "plain", "raced").Siblings) > 1
	})
	putAsRetry(web, nodes[0], "rare/noticed?n=1", largeSample(), kv.NewWriteID(time.Now(), rand.Uint64))
	putAsRetry(web, nodes[0], "rare/noticed?overwrite=true&w=all", "milk", kv.NewWriteID(time.Now(), rand.Uint64))
}

var owedHints = regexp.MustCompile(`(?m)^starling_hints_owed\S* [1-9]`)

// interruptCluster stops all nodes with work left to do. The absent node misses writes, for which the others keep hints
// and a fallback record. The home crashes after it has acknowledged a command, whose writes stay pending on the follower.
func interruptCluster(t *testing.T, home, follower, absent *clustertest.Node) {
	t.Helper()
	r := dialRedis(t, home.Redis, pendingDB)
	requireReply(t, r, 0, "DEL", "any") // creates the bucket
	hash, sloppy := findKey(home, pendingBucket, "hash", home.Name), findKey(home, "missed", "sloppy", absent.Name)
	absent.Stop()
	web := &rawClient{t: t, nodes: []string{follower.URL}, http: clustertest.HTTPClient}
	web.mustSend(http.MethodPut, "/kv/missed/hinted", "milk")
	web.mustSend(http.MethodPut, "/kv/missed/"+sloppy+"?n=2&w=2&sloppy=true", "milk")
	clustertest.Await(t, "the follower has hints", func() bool {
		_, metrics := clustertest.Send(http.MethodGet, follower.Admin, "/metrics", "")
		return owedHints.MatchString(metrics)
	})
	pause(t, 2*time.Second) // hints reach the disk in the background

	// The home applies its pending writes a few milliseconds after its reply, and a little later if the key is busy.
	clustertest.Await(t, "the home is killed with a pending write", func() bool {
		if !home.Running() {
			clustertest.StartAll(home)
			requireReply(t, r, 1, "HDEL", hash, "b")
		}
		for value := 10; value > 0; value-- {
			requireReply(t, r, "OK", "HMSET", hash, "a", value)
		}
		requireReply(t, r, 1, "HSET", hash, "b", 2, "a", 1)
		home.Kill()
		stored := describeCopy(follower, pendingBucket, hash).Collections
		return len(stored) == 1 && stored[0].Records == 1
	})
	follower.Stop()
}

// describeCopy returns the state of a key in a node's own store, without repairing it.
func describeCopy(node *clustertest.Node, bucket, key string) schema.ReplicaState {
	node.T.Helper()
	replicas := listReplicas(node, bucket, key)
	return replicas[slices.IndexFunc(replicas, func(r schema.ReplicaState) bool { return r.Node == node.Name })]
}
