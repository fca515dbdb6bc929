package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// backupCluster is real nodes in this process, usually three, with their clients and a backup repository.
type backupCluster struct {
	t       *testing.T
	configs []node.Config
	nodes   []*node.Node
	client  *client.Client
	// redis has clients for two Redis databases. In one, keys with the same hash tag can change together
	// atomically. In the other, all keys can.
	redis      []*redis.Client
	repository string
}

func startBackupCluster(t *testing.T, repairs node.RepairOptions) *backupCluster {
	t.Helper()
	return startBackupNodes(t, 3, repairs)
}

func startBackupNodes(t *testing.T, count int, repairs node.RepairOptions, changes ...func(*node.Config)) *backupCluster {
	t.Helper()
	trials.SkipUnlessSlow(t)
	c := &backupCluster{t: t, nodes: make([]*node.Node, count), repository: t.TempDir()}
	plan := devcluster.Plan{Nodes: count, PortBase: clustertest.FreePortBase(t, count)}
	for i, n := range plan.AllNodes() {
		c.configs = append(c.configs, node.Config{
			Name: n.Name, Dir: t.TempDir(), Listen: n.Listen, Admin: n.Admin, Peer: n.Peer, Gossip: n.Gossip,
			Secrets:   secret.Set{bytes.Repeat([]byte{7}, 32)},
			Bootstrap: i == 0, Expect: count, Partitions: 2, MinFree: 1 << 20, Repairs: repairs, Redis: node.RedisSettings{Listen: n.Redis},
		})
		if count > 1 {
			c.configs[i].Seeds = []string{plan.Node(1).Gossip}
		}
		c.configs[i].Defaults.Timeout = 30 * time.Second
		for _, change := range changes {
			change(&c.configs[i])
		}
		c.start(i)
	}
	for _, n := range c.nodes {
		<-n.Ready()
	}
	var err error
	c.client, err = client.New([]string{plan.Node(1).Listen}, client.Config{})
	c.check(err)
	t.Cleanup(c.client.Close)
	for _, db := range []int{0, 8} {
		o := &redis.Options{Addr: plan.Node(1).Redis, DB: db, ReadTimeout: time.Minute, MaxRetries: -1}
		if db == 0 {
			o.OnConnect = c.createSlotDatabase
		}
		r := redis.NewClient(o)
		t.Cleanup(func() { _ = r.Close() })
		c.redis = append(c.redis, r)
	}
	return c
}

// createSlotDatabase gives database 0 the key groups of cluster mode, unless it already has a bucket.
func (c *backupCluster) createSlotDatabase(ctx context.Context, _ *redis.Conn) error {
	if table := c.nodes[0].Buckets(); table.Has(bucket.RedisBucket(0, table.Has)) {
		return nil
	}
	_, err := c.nodes[0].BucketAdmin().Put(ctx, "redis-0~slot", bucket.Change{Policy: bucket.LWW, Home: true})
	return err
}

func (c *backupCluster) start(i int) {
	n, err := node.Start(c.t.Context(), c.configs[i], zap.NewNop())
	c.check(err)
	c.t.Cleanup(func() { _ = n.Close() })
	c.nodes[i] = n
}

func (c *backupCluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// try runs a command against the cluster. It names the endpoint in a flag, because parallel tests cannot set
// environment variables.
func (c *backupCluster) try(args ...string) result {
	args = append(args, "--endpoint="+c.configs[0].Listen)
	return starlingIn(c.t.Context(), &base.Env{Stdin: strings.NewReader(""), Now: time.Now}, args...)
}

// run runs a command that must succeed, and returns its output.
func (c *backupCluster) run(args ...string) string {
	c.t.Helper()
	r := c.try(args...)
	if r.code != 0 {
		c.t.Fatalf("starling %.200s: exit %d\n%.2000s%.2000s", strings.Join(args, " "), r.code, r.out, r.err)
	}
	return r.out
}

// do sends a command to both Redis databases.
func (c *backupCluster) do(args ...any) {
	c.t.Helper()
	for _, r := range c.redis {
		c.check(r.Do(c.t.Context(), args...).Err())
	}
}

func (c *backupCluster) restore(flags ...string) (out backupcmd.RestoreResult) {
	c.t.Helper()
	c.check(json.Unmarshal([]byte(c.run(append([]string{"backup", "restore", c.repository, "-o", "json"}, flags...)...)), &out))
	return out
}

// await polls until done returns true.
func (c *backupCluster) await(what string, done func() bool) {
	c.t.Helper()
	poll := time.NewTicker(100 * time.Millisecond)
	defer poll.Stop()
	for end := time.After(2 * time.Minute); !done(); {
		select {
		case <-poll.C:
		case <-end:
			c.t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// awaitCollection waits until garbage collection has removed a deleted key's tombstone from all replicas.
func (c *backupCluster) awaitCollection(path string) {
	c.t.Helper()
	for _, n := range c.nodes {
		c.await(path+" is garbage-collected", func() bool {
			response, err := base.Send(c.t.Context(), http.MethodGet, n.AdminURL()+"/v1/replica/"+path, nil)
			c.check(err)
			defer response.Close()
			text, err := io.ReadAll(response)
			return err == nil && bytes.Contains(text, []byte(`"record":null`))
		})
	}
}

// plainKeys is the number of keys to write so that restoring them takes several requests.
const plainKeys = 3*cluster.UndeletesPerRequest + 20

// fill writes data of every type, and returns the keys that it wrote over HTTP.
func (c *backupCluster) fill() (keys []string) {
	c.run("bucket", "set", "latest", "--policy=lww")
	c.run("bucket", "set", "homed", "--home")
	for _, bucketName := range []string{"plain", "latest", "homed"} {
		for name, commands := range map[string][]string{
			"value":    {"put KEY milk --ttl=1h --type=text/x-milk --meta=author=Zoë"},
			"large":    {"put KEY " + strings.Repeat("x", 10_000)},
			"siblings": {"put KEY a --blind", "put KEY b --blind"},
			"counter":  {"counter add KEY 5", "counter add KEY 7"},
			"both":     {"counter add KEY 5", "put KEY 80 --blind"},
			"mixed":    {"put KEY v", "set add KEY a b", "hash set KEY f=1", "expire KEY 1h"},
		} {
			key := bucketName + "/" + name
			keys = append(keys, key)
			for _, command := range commands {
				c.run(strings.Fields(strings.Replace(command, "KEY", key, 1))...)
			}
		}
	}
	c.do("set", "string", "v", "ex", 3600)
	c.do("incrby", "counter", 42)
	c.do("hset", "hash", "a", 1, "large", strings.Repeat("y", 10_000))
	c.do("expire", "hash", 3600)
	c.do("zadd", "zset", 1.5, "a", -2, "b")
	c.do("rpush", "list", "a", "b", "c")
	c.do("expire", "list", 3600)
	c.do("xgroup", "create", "stream", "workers", "0", "mkstream")
	for i := range 70 { // enough entries for more than one chunk of the stream
		c.do("xadd", "stream", fmt.Sprint(i+1, "-0"), "job", i)
	}
	c.do("xreadgroup", "group", "workers", "w1", "count", 3, "streams", "stream", ">")
	return keys
}

// fillPastLimits writes more keys than fit into one restore request, and collections that take several
// requests to restore.
func (c *backupCluster) fillPastLimits() {
	ctx, pipe := c.t.Context(), c.redis[0].Pipeline()
	for i := range plainKeys {
		pipe.Set(ctx, fmt.Sprint("k", i), i, 0)
	}
	for i := range backup.BatchRecords/500 + 1 {
		members := make([]any, 500)
		for j := range members {
			members[j] = i*500 + j
		}
		pipe.SAdd(ctx, "large set", members...)
	}
	for i := range backup.BatchBytes/100_000 + 5 {
		pipe.RPush(ctx, "long list", fmt.Sprint(i, strings.Repeat("z", 100_000)))
	}
	_, err := pipe.Exec(ctx)
	c.check(err)
}

// contents returns everything that clients can read from the given HTTP keys and from the Redis databases.
func (c *backupCluster) contents(keys []string) map[string]string {
	ctx, all := c.t.Context(), make(map[string]string)
	for _, name := range keys {
		bucket, rest, _ := strings.Cut(name, "/")
		o, err := c.client.Get(ctx, client.Key{Bucket: bucket, Name: rest}, client.Read{})
		if client.IsNotFound(err) {
			continue
		}
		c.check(err)
		var values []string
		for _, s := range o.Siblings {
			values = append(values, fmt.Sprint(string(s.Data), s.ContentType, s.Meta))
		}
		slices.Sort(values)
		expires := strings.ContainsAny(c.run("expire", name), "0123456789")
		all[name] = fmt.Sprint(values, expires, c.run("set", "list", name), c.run("hash", "list", name))
	}
	for db, r := range c.redis {
		names, err := r.Keys(ctx, "*").Result()
		c.check(err)
		for _, name := range names {
			var data any
			switch kind := r.Type(ctx, name).Val(); kind {
			case "hash":
				data, err = r.HGetAll(ctx, name).Result()
			case "set":
				data, err = r.SMembersMap(ctx, name).Result()
			case "zset":
				data, err = r.ZRangeWithScores(ctx, name, 0, -1).Result()
			case "list":
				data, err = r.LRange(ctx, name, 0, -1).Result()
			case "stream":
				data = fmt.Sprint(r.XRange(ctx, name, "-", "+"), r.XPending(ctx, name, "workers").Val())
			default:
				data, err = r.Get(ctx, name).Result()
			}
			c.check(err)
			all[fmt.Sprint(db, "/", name)] = fmt.Sprint(data, r.Do(ctx, "pexpiretime", name).Val())
		}
	}
	return all
}

func (c *backupCluster) expectContents(when string, keys []string, want map[string]string) {
	c.t.Helper()
	got := c.contents(keys)
	for _, name := range slices.Sorted(maps.Keys(want)) {
		if got[name] != want[name] {
			c.t.Errorf("%s: %s is %.200q, want %.200q", when, name, got[name], want[name])
		}
	}
	if len(got) != len(want) {
		c.t.Errorf("%s: %d keys, want %d", when, len(got), len(want))
	}
}

func TestRestoreUndoesDeletes(t *testing.T) {
	t.Parallel()
	for name, repairs := range map[string]node.RepairOptions{
		"tombstones kept":      {},
		"tombstones collected": {ReapEvery: 200 * time.Millisecond, Reap: reap.Rules{After: time.Second, IDMemory: time.Second}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if repairs.ReapEvery != 0 && !trials.Slow() {
				t.Skip("waiting for tombstone garbage collection is slow: set SLOW=1")
			}
			c := startBackupCluster(t, repairs)
			keys := c.fill()
			c.run("backup", "create", c.repository)
			collected, least := repairs.ReapEvery != 0, len(keys)
			// Test large restores only in the case without tombstone garbage collection. Batching is the same
			// in both cases, and collecting this many tombstones is slow.
			if !collected && trials.Slow() {
				c.fillPastLimits()
				least = plainKeys + backup.BatchRecords
			}
			c.do("sadd", "set", "a", "b")
			c.do("hset", "hash", "b", 2) // this key's records end up in two pack files of the backup
			c.run("backup", "create", c.repository)
			want := c.contents(keys)

			for _, key := range keys {
				c.run("delete", key, "--items")
			}
			c.check(c.redis[0].FlushDB(t.Context()).Err())
			c.check(c.redis[1].Del(t.Context(), c.redis[1].Keys(t.Context(), "*").Val()...).Err())
			if collected {
				for _, path := range []string{"plain/value", "plain/counter", "homed/value", "redis-0~slot/counter", "redis-8~one/string"} {
					c.awaitCollection(path)
				}
			}
			skipped := c.restore()
			if skipped.RestoreResult.Restored != 0 || len(skipped.Deleted) < least {
				t.Errorf("without --deleted: %d restored, %d skipped", skipped.RestoreResult.Restored, len(skipped.Deleted))
			}
			c.expectContents("without --deleted", keys, nil)

			// Make sure that the third replica has the tombstones, then stop it so that it misses the
			// restore.
			c.run("repair")
			c.check(c.nodes[2].Close())
			got := c.restore("--deleted", "--non-atomic")
			if int(got.RestoreResult.Restored) != len(skipped.Deleted) || len(got.Changed)+len(got.Deleted) > 0 {
				t.Errorf("restored %d of %d records; changed: %.10q", got.RestoreResult.Restored, len(skipped.Deleted), got.Changed)
			}
			c.expectContents("after the restore", keys, want)
			c.start(2)
			<-c.nodes[2].Ready()
			c.await("the replicas are repaired", func() bool { return c.try("repair").code == 0 })
			if got := c.restore("--deleted"); got.RestoreResult.Restored != 0 || len(got.Changed)+len(got.Deleted) > 0 {
				t.Errorf("the second restore wrote %d records; changed: %.10q", got.RestoreResult.Restored, got.Changed)
			}
			c.expectContents("after the replica returned", keys, want)
			if got := c.run("counter", "add", "plain/counter", "1"); got != "13\n" {
				t.Errorf("the counter continued with %q", got)
			}
		})
	}
}

func TestRestoreKeepsNewerData(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	keys := c.fill()
	c.do("set", "retyped", "v")
	c.do("sadd", "expiring", "a")
	c.do("pexpire", "expiring", 2000)
	c.run("backup", "create", c.repository)

	c.run("put", "plain/value", "overwritten")
	for _, key := range []string{"plain/large", "plain/counter", "latest/value"} {
		c.run("delete", key)
	}
	c.run("put", "plain/large", "new", "--blind")
	c.run("put", "latest/value", "new")
	c.run("counter", "add", "plain/counter", "1")
	for _, name := range []string{"retyped", "zset", "hash", "counter"} {
		c.do("del", name)
	}
	c.do("sadd", "retyped", "a")
	c.do("set", "zset", "a string")
	c.do("incr", "counter")
	c.do("hset", "hash", "a", "new")
	c.do("lpop", "list")
	c.do("xtrim", "stream", "maxlen", 1)
	c.await("a key expires", func() bool { return c.redis[1].Exists(t.Context(), "expiring").Val() == 0 })
	want := c.contents(keys)

	got := c.restore("--deleted")
	for _, name := range []string{"plain/value", "plain/counter", "latest/value", "redis-0~slot/retyped", "redis-8~one/list list head"} {
		if !slices.Contains(got.Changed, name) {
			t.Errorf("%s is not listed as changed: %q", name, got.Changed)
		}
	}
	if got.RestoreResult.Restored != 3 {
		t.Errorf("restored %d records, want a sibling and two hash fields", got.RestoreResult.Restored)
	}
	after := c.contents(keys)
	if both := after["plain/large"]; !strings.Contains(both, "new") || !strings.Contains(both, "xxx") {
		t.Errorf("a deleted value did not come back as a sibling: %.200s", both)
	}
	want["plain/large"] = after["plain/large"]
	// The restore must bring back the deleted hash field, but not the key's old TTL.
	for _, name := range []string{"0/hash", "1/hash"} {
		want[name] = strings.Replace(want[name], "a:new", "a:new large:"+strings.Repeat("y", 10_000), 1)
	}
	c.expectContents("after the restore", keys, want)
}

// source connects to the cluster in the same way as the backup commands.
func (c *backupCluster) source() *backupcmd.Cluster {
	flags := base.ClusterFlags{Endpoint: []base.NodeURL{base.NodeURL("http://" + c.configs[0].Listen)}}
	s, err := backupcmd.Connect(c.t.Context(), flags)
	c.check(err)
	return s
}

// readRecords reads all records in the partitions whose Merkle trees are given.
func (c *backupCluster) readRecords(s *backupcmd.Cluster, looks []backup.Summary) (records []backup.Record, err error) {
	wants, err := backup.NewUpdate(backup.NewVersions(2, backup.Span{Last: 1}, nil)).FindWants(looks)
	c.check(err)
	err = s.Read(c.t.Context(), wants, func(sent backup.Record) error {
		r, err := backup.NewReader(bytes.NewReader(sent.Raw)).Next()
		records = append(records, r)
		return err
	})
	return records, err
}

// A backup reads a large collection in many requests, which must not begin at its first item again.
func TestBackupContinuesWithinLeaf(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.check(c.redis[1].SAdd(t.Context(), "set", "a", "b", "c").Err())
	s := c.source()
	looks, release, err := s.Snapshot(t.Context(), []int{0, 1})
	c.check(err)
	defer release()
	records, err := c.readRecords(s, looks)
	c.check(err)
	key := records[slices.IndexFunc(records, func(r backup.Record) bool { return r.Key.Item == "b" })].Key
	look := looks[slices.IndexFunc(looks, func(l backup.Summary) bool { return l.Partition == s.PartitionOf(key) })]
	wants := schema.FormatWants([]backup.Want{{Partition: look.Partition, Leaves: []uint8{key.Leaf()}, Snapshot: look.Snapshot}})
	var items []string
	for _, n := range c.nodes { // only one node has the snapshot
		body, err := base.Open(t.Context(), http.MethodGet,
			n.AdminURL()+"/v1/backup/records?"+url.Values{"partition": {wants}, "after": {schema.FormatAfter(key)}}.Encode())
		if err != nil {
			continue
		}
		sent := backup.NewReader(body)
		for r, err := sent.NextSent(); err == nil; r, err = sent.NextSent() {
			if r.Key.Kind == key.Kind {
				items = append(items, r.Key.Item)
			}
		}
		_ = body.Close()
	}
	if !slices.Equal(items, []string{"c"}) {
		t.Errorf("behind b, the node sent %q", items)
	}
}

// A backup must not see writes made after its snapshot. The test writes so much data that the backup needs
// several requests to read it. Each value is large enough to be stored outside its record.
func TestBackupReadsSnapshot(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	const keys = 10
	write := func(letter string, count int) {
		for i := range count {
			c.check(c.redis[1].Set(t.Context(), fmt.Sprint("k", i), strings.Repeat(letter, cluster.ReadChunkBytes/(keys-2)), 0).Err())
		}
	}
	write("a", keys)
	s := c.source()
	looks, release, err := s.Snapshot(t.Context(), []int{0, 1})
	c.check(err)
	write("b", keys+1)
	records, err := c.readRecords(s, looks)
	c.check(err)
	old := 0
	for _, r := range records {
		switch {
		case !strings.HasPrefix(r.Key.Name, "k"):
		case len(r.Blobs) == 1 && r.Blobs[0].Data[0] == 'a':
			old++
		default:
			t.Errorf("%v is newer than the snapshot", r.Key)
		}
	}
	if unsettled := slices.ContainsFunc(looks, func(l backup.Summary) bool { return l.Unsettled }); old != keys || unsettled {
		t.Errorf("read %d of %d keys; unsettled partitions: %v", old, keys, unsettled)
	}
	release()
	if _, err := c.readRecords(s, looks); err == nil {
		t.Error("the snapshot was not released")
	}
}

// A restore must not overwrite newer data, even if the restored records have much higher epochs, as in a
// backup of another cluster. A key's epoch rises whenever a different replica takes over ordering its writes.
func TestRestoreKeepsNewerDataOfLowerEpochs(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "k", "old")
	s := c.source()
	looks, err := s.Summarize(t.Context(), []int{0, 1})
	c.check(err)
	records, err := c.readRecords(s, looks)
	c.check(err)
	c.do("SET", "k", "new")

	const epoch = 1000 << 32
	var foreign []backup.Record
	add := func(key kv.Key, r kv.Record) {
		raw, err := backup.AppendRecord(nil, key, s.PartitionOf(key), r, [][]byte{[]byte("old")})
		c.check(err)
		foreign = append(foreign, backup.Record{Key: key, Partition: s.PartitionOf(key), Record: r, Raw: raw})
	}
	for _, r := range records {
		if r.Key.Name != "k" {
			continue
		}
		saved := r.Record.Reissued(epoch, 1)
		if add(r.Key, saved); r.Key.Log() != r.Key {
			log := kv.Record{NMax: saved.NMax}.Reissued(epoch, 2)
			log.Home.Due = []kv.Due{{Name: "k", Record: kv.AppendRecord(nil, saved)}}
			add(r.Key.Log(), log)
		}
	}
	s.SetRestoreSource(&backup.Manifest{Parts: make([]backup.Part, 2)}, false)
	got, err := s.Restore(t.Context(), foreign)
	if c.check(err); len(got.Changed) != len(c.redis) || len(got.Failed) > 0 {
		t.Errorf("the restore reports %+v, want %d changed keys", got, len(c.redis))
	}
	for i, r := range c.redis {
		if value, err := r.Do(t.Context(), "GETSET", "k", "newest").Text(); err != nil || value != "new" {
			t.Errorf("database %d has %q, %v after the restore", i, value, err)
		}
	}
}

func TestBackupFailsWithoutQuorum(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "k", "v")
	for stopped, warns := range []bool{false, true} {
		c.check(c.nodes[2-stopped].Close())
		r := c.try("backup", "create", c.repository)
		if (r.code != 0) != warns || strings.Contains(r.err, "had no consistent snapshot") != warns {
			t.Errorf("with %d of 3 nodes stopped: %+v", stopped+1, r)
		}
	}
}

// A backup must include a committed write that is only in a log record, and not yet in the key's own record.
// That happens when the replica that orders the key's writes dies right after the commit. The value here is
// too large to be stored inline in the log record.
func TestBackupHasPendingWrites(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "other", "v")
	s := c.source()
	looks, err := s.Summarize(t.Context(), []int{0, 1})
	c.check(err)
	records, err := c.readRecords(s, looks)
	c.check(err)
	other := records[slices.IndexFunc(records, func(r backup.Record) bool { return kv.IsOneGroup(r.Key.Bucket) && r.Key.Name == "other" })]

	key, value := kv.Key{Bucket: "redis-9" + kv.GroupAll, Name: "k"}, bytes.Repeat([]byte("x"), 2<<20)
	data := other.Record
	data.Live = slices.Clone(data.Live)
	data.Live[0].Value.Inline, data.Live[0].Value.External = nil, true
	data.Live[0].Value.Length, data.Live[0].Value.Checksum = uint64(len(value)), kv.Checksum(value)
	write := kv.PendingWrite{Key: key, Record: data, Encoded: kv.AppendRecord(nil, data)}
	write.Blobs = []kv.Blob{{Dot: data.Live[0].Dot, Data: value}}
	by := kv.Author{N: data.NMax, Stamp: data.Live[0].Value.Stamp, Session: 1, Mint: func() vclock.Actor { return data.Live[0].Dot.Actor }}
	log, _ := kv.Record{NMax: data.NMax}.Reissued(data.Home.Number, data.Home.Step).WithPending(key.Log(), []kv.PendingWrite{write}, by)
	raw, err := backup.AppendRecord(nil, key.Log(), s.PartitionOf(key), log, [][]byte{value})
	c.check(err)
	s.SetRestoreSource(&backup.Manifest{Parts: make([]backup.Part, 2)}, false)
	got, err := s.Restore(t.Context(), []backup.Record{{Key: key.Log(), Partition: s.PartitionOf(key), Record: log, Raw: raw}})
	if c.check(err); len(got.Failed) > 0 {
		t.Fatalf("%+v", got)
	}

	c.try("backup", "create", c.repository)
	if r := starling(t, "", "backup", "get", c.repository, key.Bucket+"/k"); r.out != string(value) {
		t.Errorf("backup get prints %d bytes: %s", len(r.out), r.err)
	}
	original := redis.NewClient(&redis.Options{Addr: c.configs[0].Redis.Listen, DB: 9, ReadTimeout: time.Minute})
	defer original.Close()
	if n, err := original.Del(t.Context(), "k").Result(); n != 1 {
		t.Fatalf("DEL returns %d and %v", n, err)
	}
	r := c.try("backup", "restore", "--deleted", c.repository)
	if got, err := original.Get(t.Context(), "k").Bytes(); !bytes.Equal(got, value) {
		t.Errorf("GET returns %d bytes and %v after the restore of deleted keys %+v", len(got), err, r)
	}

	r = c.try("backup", "restore", c.repository, "--bucket="+key.Bucket, "--key=k", "--into=copy")
	if got := c.try("get", "copy/k"); got.out != string(value) {
		t.Errorf("get prints %d bytes after the restore into another bucket %+v", len(got.out), r)
	}

	restored := startBackupCluster(t, node.RepairOptions{})
	reader := redis.NewClient(&redis.Options{Addr: restored.configs[0].Redis.Listen, DB: 9, ReadTimeout: time.Minute})
	defer reader.Close()
	c.check(reader.Set(t.Context(), "early", "v", 0).Err()) // the cluster's own log record now outranks the backup's
	r = restored.try("backup", "restore", c.repository)
	if got, err := reader.Get(t.Context(), "k").Bytes(); !bytes.Equal(got, value) {
		t.Errorf("GET returns %d bytes and %v after the restore %+v", len(got), err, r)
	}
}

// Long set members must survive a backup, both when it is restored after they were removed, and when it is
// restored into another cluster.
func TestBackupOfLongNames(t *testing.T) {
	t.Parallel()
	prefix := strings.Repeat("p", 3000)
	members := []string{prefix + "a", prefix + "b", prefix + strings.Repeat("c", 1<<20)}
	check := func(c *backupCluster) {
		t.Helper()
		for _, r := range c.redis {
			got, err := r.ZRangeArgs(t.Context(), redis.ZRangeArgs{Key: "jobs", Start: 0, Stop: -1}).Result()
			if err != nil || !slices.Equal(got, members) {
				t.Errorf("the sorted set has %d members, or other ones: %v", len(got), err)
			}
		}
		if got := c.listSet("plain/long"); !slices.Equal(got, members) {
			t.Errorf("the set has %d members, or other ones", len(got))
		}
	}
	c := startBackupCluster(t, node.RepairOptions{})
	for _, m := range members {
		c.do("ZADD", "jobs", 1, m)
		c.run("set", "add", "plain/long", m)
	}
	check(c)
	c.run("backup", "create", c.repository)
	c.do("DEL", "jobs")
	c.run(append([]string{"set", "remove", "plain/long"}, members...)...)
	if got := c.listSet("plain/long"); len(got) > 0 {
		t.Errorf("%d members are left after their removal", len(got))
	}
	c.restore("--deleted", "--non-atomic")
	check(c)

	other := startBackupCluster(t, node.RepairOptions{})
	other.repository = c.repository
	other.restore()
	check(other)
}

// listSet reads a set over HTTP, one member per page, and sorts it.
func (c *backupCluster) listSet(path string) (members []string) {
	c.t.Helper()
	for query := ""; ; {
		response, err := base.Send(c.t.Context(), http.MethodGet, c.nodes[1].ClientURL()+"/v1/set/"+path+"?limit=1"+query, nil)
		c.check(err)
		var page struct {
			Items []string      `json:"items"`
			Next  jsontext.Text `json:"next"`
		}
		c.check(errors.Join(json.NewDecoder(response).Decode(&page), response.Close()))
		if members = append(members, page.Items...); page.Next == "" {
			slices.Sort(members)
			return members
		}
		query = "&after=" + url.QueryEscape(string(page.Next))
	}
}
