package growthtest

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/backup"
	backupcluster "github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/backup/rewind"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
)

const (
	roundTrip         = 80 * time.Millisecond
	fewKeys, manyKeys = 500, 2500
	// minKeysPerTrip is how many further keys may cost one further serial round trip. It allows a page of 500 keys 20 round trips.
	// Writing 32 keys at a time, with a read before each write, handles at most 16.
	minKeysPerTrip = 25
)

// A dataset is a bucket whose keys have one form.
type dataset struct {
	deployment

	line      string // the fields of an exported key
	usesNodes bool   // also measure the commands that work on nodes, and so copy records of any type
}

const valueLine, hashLine = `"type":"value","values":[{"data":"v"}]`, `"type":"hash","fields":{"a":"1","b":"2"}`

var datasets = []dataset{
	{deployment: deployment{name: "values", bucket: "db", leaderless: true}, line: valueLine, usesNodes: true},
	{deployment: deployment{name: "hashes", bucket: "db", leaderless: true}, line: hashLine},
	{deployment: deployment{name: "linearizable", bucket: "db"}, line: valueLine},
	{deployment: deployment{name: "standalone", bucket: "db~one"}, line: valueLine},
}

// A bulkCommand does the requests of a command that works on a whole bucket or node. It fails unless it has handled all keys.
type bulkCommand struct {
	name    string
	onNodes bool
	prepare func(*bulkRun) // not measured
	run     func(*bulkRun)
}

// bulkCommands run in this order, and each builds on the previous ones.
var bulkCommands = []bulkCommand{
	{name: "import", run: (*bulkRun).importKeys},
	{name: "import again", run: (*bulkRun).importKeys},
	{name: "list", run: func(r *bulkRun) { r.readPages("/kv/" + r.bucket + "?any_n=true") }},
	{name: "list --values", run: func(r *bulkRun) { r.readPages("/kv/" + r.bucket + "?any_n=true&include=values") }},
	{name: "export", run: func(r *bulkRun) { r.readPages("/export/" + r.bucket + "?quorum_only=false") }},
	{name: "backup", run: func(r *bulkRun) { r.past = r.backUp() }},
	{name: "restore", onNodes: true, prepare: (*bulkRun).startEmptyCluster, run: func(r *bulkRun) { r.restore(r.empty, false) }},
	{name: "repair", onNodes: true, prepare: (*bulkRun).damageReplica, run: (*bulkRun).repair},
	{name: "refill", onNodes: true, prepare: (*bulkRun).wipeNode, run: (*bulkRun).refill},
	{name: "copy --missing", prepare: (*bulkRun).createTarget, run: func(r *bulkRun) { r.copyKeys("&missing=true", r.keys, 0) }},
	{name: "drop", run: func(r *bulkRun) { r.dropKeys(r.target()) }},
	{name: "copy", run: func(r *bulkRun) { r.copyKeys("", r.keys, 0) }},
	{name: "copy again", run: func(r *bulkRun) { r.copyKeys("&delete=true", 0, r.keys) }},
	{name: "rewind", prepare: func(r *bulkRun) { r.dropKeys(r.bucket) }, run: (*bulkRun).rewind},
	{name: "restore --deleted", prepare: func(r *bulkRun) { r.dropKeys(r.bucket) }, run: func(r *bulkRun) { r.restore(r.cluster, true) }},
	{name: "join", onNodes: true, run: (*bulkRun).join},
	{name: "decommission", onNodes: true, run: (*bulkRun).decommission},
}

// exceptions lists the commands that write to a single key group, with the keys per round trip that they must still reach. A group
// takes only as many writes at a time as it can remember replies for.
var exceptions = map[string]int{
	"standalone: import": 10, "standalone: import again": 10, "standalone: drop": 10,
	"standalone: copy": 7, "standalone: copy again": 7, "standalone: copy --missing": 7, "standalone: restore --deleted": 6,
}

// TestRoundTrips checks that the serial round trips of each command grow with the pages, and not with the keys. Only a round trip
// or a pause takes virtual time, so a command's duration counts them.
func TestRoundTrips(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, d := range datasets {
		t.Run(d.name, func(t *testing.T) {
			few, many := countRoundTrips(t, d, fewKeys), countRoundTrips(t, d, manyKeys)
			for _, c := range bulkCommands {
				if _, hasRun := many[c.name]; hasRun {
					checkRoundTrips(t, d.name+": "+c.name, few[c.name], many[c.name])
				}
			}
		})
	}
}

func checkRoundTrips(t *testing.T, name string, few, many int) {
	t.Helper()
	report := fmt.Sprintf("%s: %d round trips for %d keys, and %d for %d", name, few, fewKeys, many, manyKeys)
	keysPerTrip := (manyKeys - fewKeys) / max(many-few, 1)
	switch least, isException := exceptions[name]; {
	case !isException && keysPerTrip < minKeysPerTrip, keysPerTrip < least:
		t.Errorf("%s, which is one for every %d further keys", report, keysPerTrip)
	case isException && keysPerTrip >= 2*minKeysPerTrip:
		t.Errorf("%s: remove it from the exceptions", report)
	default:
		t.Log(report)
	}
}

// bulkRun is a cluster on which the commands run.
type bulkRun struct {
	*cluster

	admin      adminNetwork
	keys       int
	line       string
	repository *repository.Repository
	past       *backup.Manifest // the backup of all keys
	empty      *cluster         // receives a restore
	began      time.Time        // the start of the current measurement
}

func countRoundTrips(t *testing.T, d dataset, keys int) map[string]int {
	t.Helper()
	counts := map[string]int{}
	synctest.Test(t, func(t *testing.T) {
		d.nodes, d.roundTrip = 3, roundTrip
		r := &bulkRun{cluster: newCluster(t, d.deployment), keys: keys, line: d.line}
		r.admin, r.repository = adminNetwork{r.cluster}, &repository.Repository{Backend: repository.Dir(t.TempDir())}
		for _, c := range bulkCommands {
			if c.onNodes && !d.usesNodes {
				continue
			}
			if c.prepare != nil {
				c.prepare(r)
			}
			r.pass(3 * time.Second) // the previous writes reach all replicas
			r.began = time.Now()
			c.run(r)
			counts[c.name] = int(time.Since(r.began) / roundTrip)
		}
	})
	if t.Failed() {
		t.FailNow()
	}
	return counts
}

func (r *bulkRun) expectCount(what string, got, want int) {
	r.t.Helper()
	if got != want {
		r.t.Fatalf("%s: %d, want %d", what, got, want)
	}
}

func (r *bulkRun) await(what string, isDone func() bool) {
	r.t.Helper()
	for began := time.Now(); !isDone(); r.pass(roundTrip) {
		if time.Since(began) > 10*time.Minute {
			r.t.Fatalf("%s does not end", what)
		}
	}
}

func (r *bulkRun) importKeys() {
	for first := 0; first < r.keys; first += schema.MaxImportLines {
		var done schema.ImportResult
		lines := repeat(`{"key":"k%",`+r.line+"}\n", first, first+schema.MaxImportLines)
		r.admin.exchange(http.MethodPost, "/import/"+r.bucket, []byte(lines), &done)
		r.expectCount("imported keys", done.Keys, schema.MaxImportLines)
	}
}

// forEachPage follows the cursors of a route, and passes each response to visit. The path must have a query.
func forEachPage[Page any](r *bulkRun, method, path string, visit func(Page)) {
	for after := ""; ; {
		var body json.RawMessage
		var cursor struct {
			Next string `json:"next"`
		}
		var page Page
		r.admin.exchange(method, path+after, nil, &body)
		r.check(json.Unmarshal(body, &cursor))
		r.check(json.Unmarshal(body, &page))
		if visit(page); cursor.Next == "" {
			return
		}
		after = "&after=" + url.QueryEscape(cursor.Next)
	}
}

func (r *bulkRun) readPages(path string) {
	found := 0
	forEachPage(r, http.MethodGet, path, func(page struct{ Keys, Lines []json.RawMessage }) { found += len(page.Keys) + len(page.Lines) })
	r.expectCount("keys in "+path, found, r.keys)
}

func (r *bulkRun) target() string { return "copy-" + r.bucket }

func (r *bulkRun) createTarget() {
	r.send(fmt.Sprintf(`PUT /buckets/%s {"home":%t,"policy":"lww"}`, r.target(), !r.leaderless))
	r.pass(5 * time.Second)
}

func (r *bulkRun) copyKeys(options string, copied, same int) {
	var sum schema.CopyResult
	forEachPage(r, http.MethodPost, "/copy/"+r.target()+"?from="+r.bucket+options, func(page schema.CopyResult) {
		sum.Copied, sum.Same = sum.Copied+page.Copied, sum.Same+page.Same
	})
	r.expectCount("copied keys", sum.Copied, copied)
	r.expectCount("unchanged keys", sum.Same, same)
}

func (r *bulkRun) dropKeys(name string) {
	deleted := 0
	forEachPage(r, http.MethodPost, "/drop/"+name+"?all=true", func(page schema.DropResult) { deleted += page.Deleted })
	r.expectCount("deleted keys", deleted, r.keys)
}

func (r *bulkRun) backUp() *backup.Manifest {
	ctx := r.t.Context()
	source, err := backupcluster.Connect(ctx, r.admin)
	r.check(err)
	options := source.NewCreateOptions(ctx, time.Now(), "test")
	options.Done = func(int) {}
	m, _, err := source.CreateBackup(ctx, r.repository, options, false)
	r.check(err)
	return m
}

func (r *bulkRun) startEmptyCluster() { r.empty = newCluster(r.t, r.deployment) }

func (r *bulkRun) restore(into *cluster, withDeleted bool) {
	client, err := backupcluster.Connect(r.t.Context(), adminNetwork{into})
	r.check(err)
	done, err := r.repository.Restore(r.t.Context(), repository.RestoreOptions{
		Manifest: r.past, Target: &backupcluster.Target{Client: client, Manifest: r.past, WithDeleted: withDeleted},
		Into: r.past.Space(), Deleted: withDeleted, Now: time.Now(), Done: func(int) {},
	})
	r.check(err)
	r.expectCount("failed records", len(done.Failed), 0)
	(&bulkRun{cluster: into, admin: adminNetwork{into}, keys: r.keys}).readPages("/kv/" + r.bucket + "?limit=1000")
}

func (r *bulkRun) rewind() {
	plan, err := rewind.NewPlan(r.t.Context(), r.repository, rewind.Options{
		Past: r.past, UndoPoint: r.backUp(), Only: repository.Selection{Bucket: r.bucket}, PastPolicy: bucket.LWW, Policy: bucket.LWW,
		IsAtomic: !r.leaderless, Now: time.Now(), Done: func(int) {},
	})
	r.check(err)
	defer plan.Close()
	done, err := plan.Apply(r.t.Context(), func(ctx context.Context, body []byte) ([]schema.RewindStep, error) {
		var got schema.RewindResult
		reply, err := r.admin.Put(ctx, fmt.Sprint(firstNode, "/backup/rewind?writers_stopped=", r.leaderless), body)
		if err == nil {
			err = json.Unmarshal(reply, &got)
		}
		return got.Steps, err
	}, func(int) {})
	r.check(err)
	r.expectCount("recreated keys", done.Recreated, r.keys)
}

func (r *bulkRun) countRecords(m *member) (count int) {
	for partition := range r.view.Partitions() {
		r.check(m.Store().ScanPartition(uint16(partition), func(kv.Key, kv.Record) error {
			count++
			return nil
		}))
	}
	return count
}

// damageReplica removes all records from the third node, without the node's noticing that it has lost them.
func (r *bulkRun) damageReplica() {
	m := r.members[2]
	r.check(m.Store().ScanSlots(func(slot kv.Slot) error {
		return m.Store().Submit(storage.Update{
			Slot: slot, Done: func(error) {}, Apply: func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil },
		})
	}))
	r.pass(time.Second)
	r.expectCount("remaining records", r.countRecords(m), 0)
}

func (r *bulkRun) repair() {
	r.check(r.members[2].Repair(r.t.Context(), antientropy.Selection{}, func(antientropy.Progress) {}))
	r.expectCount("repaired records", r.countRecords(r.members[2]), r.keys)
}

func (r *bulkRun) wipeNode() {
	r.pass(time.Minute) // the others learn of the node's latest checkpoint, by which they detect its loss
	r.closeAll(r.members[2].closers)
	r.check(os.RemoveAll(filepath.Join(r.dir, "n3")))
}

func (r *bulkRun) refill() {
	r.startNode(3)
	m := r.members[2]
	r.await("the refill", func() bool { return m.Registered() && m.Tracker().Stats().OutOfSync == 0 })
	r.expectCount("refilled records", r.countRecords(m), r.keys)
}

// join starts a fourth node, which the members admit by themselves.
func (r *bulkRun) join() {
	r.startNode(4)
	r.await("the admission", func() bool {
		return slices.ContainsFunc(r.members, func(m *member) bool { return m.Rebalancing() != nil })
	})
	r.began = time.Now() // the wait for the admission depends on the phase of a timer, and not on the keys
	r.awaitMembers(4)
	if moved := r.countRecords(r.members[3]); moved < r.keys/2 {
		r.t.Fatalf("the new node has only %d records", moved)
	}
}

func (r *bulkRun) decommission() {
	state := r.members[0].Survey(r.t.Context())
	for _, n := range state.All {
		n.Status.Free = 1 << 40 // these nodes do not measure their disks
	}
	plan, err := rebalance.ChangeRequest{Kind: rebalance.KindLeave, Nodes: []string{"n4"}}.Plan(state)
	r.check(err)
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	r.check(r.members[0].ApplyPlan(ctx, plan))
	r.awaitMembers(3)
	for _, m := range r.members[1:3] {
		r.expectCount("records", r.countRecords(m), r.countRecords(r.members[0]))
	}
}

// awaitMembers waits until the first n nodes are the only members, and have dropped the records that have moved away.
func (r *bulkRun) awaitMembers(n int) {
	r.await("the rebalancing", func() bool {
		return !slices.ContainsFunc(r.members[:n], func(m *member) bool {
			return len(m.Views().Current().Members()) != n || m.Rebalancing() != nil || m.RepairStats().Cleanup.Unowned > 0
		})
	})
}
