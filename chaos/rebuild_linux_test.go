//go:build e2e

package chaos

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	redis "github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	rebuildPartitions = 16
	// Each dataset begins with rebuildKeys names. After many more changes, the victim would hold too much to copy in bulk.
	rebuildKeys, changesWhileDown, changesWhileCopying = 600, 4, 12
)

// A node that has lost its disk is rebuilt in bulk under writes, deletes and garbage collection. The first rebuild is killed in each
// phase. The second runs without a restart, which would hide errors in the state that the node keeps in memory.
func TestBulkRebuildUnderKills(t *testing.T) {
	t.Parallel()
	// With a name of more than 47 characters, a node takes over the lost member's ID.
	for title, name := range map[string]string{"new ID": "n3", "same ID": strings.Repeat("n", 48)} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			r := startRebuildTest(t, name)
			lostID := r.findID(r.victim)
			loseDisk(r.victim)
			r.interruptEachPhase(r.victim.Kill)
			r.compareWithSurvivors()
			if id := r.findID(r.victim); (id == lostID) != (title == "same ID") {
				t.Errorf("the lost member had the ID %v, and the rebuilt one has %v", lostID, id)
			}
			loseDisk(r.victim)
			r.rebuildUntil(phaseSwitched, func() {})
			r.compareWithSurvivors()
			r.checkAlone()
		})
	}
}

func TestBulkRebuildUnderPowerCuts(t *testing.T) {
	t.Parallel()
	if err := rig.CheckMount("ext4"); err != nil {
		t.Skipf("the test %v", err)
	}
	if !runIsolated(t) {
		return
	}
	if err := rig.EnableLoopback(); err != nil {
		t.Fatal(err)
	}
	r, ctx := startRebuildTest(t, "n3"), t.Context()
	loseDisk(r.victim)
	disk, err := rig.NewDisk(ctx, r.victim.DataDir(), "ext4", 1<<30)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { r.victim.Kill(); _ = disk.Close(ctx) }()
	bootDir, _ := rig.Isolated()
	r.interruptEachPhase(func() {
		err := disk.CutPower()
		r.victim.Kill()
		if err := errors.Join(err, disk.Unmount(ctx), disk.Mount(ctx), rig.ChangeBootID(ctx, bootDir)); err != nil {
			t.Fatal(err)
		}
	})
	r.compareWithSurvivors()
	r.checkAlone()
}

// rebuildPhase is a stage of a bulk copy, as the data directory shows it.
type rebuildPhase int

const (
	phaseIdle rebuildPhase = iota
	phaseCopying
	phaseMirroring
	phaseSwitched
)

func (p rebuildPhase) String() string { return []string{"idle", "copying", "mirroring", "switched"}[p] }

func findRebuildPhase(dir string) rebuildPhase {
	exists := func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, "engine.2", name))
		return err == nil
	}
	switch marker, _ := os.ReadFile(filepath.Join(dir, "STARLING")); {
	case bytes.Contains(marker, []byte(`"switched"`)):
		return phaseSwitched
	case exists("RUNNING.DISCARD"):
		return phaseMirroring
	case exists("loading"):
		return phaseCopying
	}
	return phaseIdle
}

// A dataset maps names to numbers, in one kind of data. The test changes each name at most once, so a retry cannot undo a later write.
type dataset struct {
	title  string
	set    func(ctx context.Context, name string, number int) error
	remove func(ctx context.Context, name string) error
	read   func(ctx context.Context, through *client.Client) (map[string]int, error)
	// needsQuorum says that a node cannot serve the data by itself.
	needsQuorum bool

	want    map[string]int
	changes int
}

// formatDocument returns JSON with an indexed number. A few documents are stored outside their records, and some of those in blob files.
func formatDocument(number int) []byte {
	padding := 300
	if number%25 == 0 {
		padding = 6000 * (1 + number%4)
	}
	return fmt.Appendf(nil, `{"number":%d,"padding":%q}`, number, strings.Repeat(strconv.Itoa(number%10), padding))
}

func collectDocuments(entries iter.Seq2[client.Entry, error]) (map[string]int, error) {
	found := make(map[string]int)
	for e, err := range entries {
		if err != nil {
			return nil, err
		}
		for _, s := range e.Siblings { // a retry may have stored the same document twice
			var d struct {
				Number int `json:"number"`
			}
			err := json.Unmarshal(s.Data, &d)
			if other, isKnown := found[e.Key.Name]; err != nil || !bytes.Equal(s.Data, formatDocument(d.Number)) || isKnown && other != d.Number {
				return nil, fmt.Errorf("%v has the wrong value %.50q", e.Key, s.Data)
			}
			found[e.Key.Name] = d.Number
		}
	}
	return found, nil
}

// newDocuments writes without the client, because its write IDs would keep the tombstones for minutes.
func newDocuments(n *clustertest.Node, bucket string, isLinearizable bool) *dataset {
	send := func(method, name, body string) error {
		status, text := clustertest.Send(method, n.Listen, "/v1/kv/"+bucket+"/"+name+"?overwrite=true", body)
		if status/100 != 2 && status != http.StatusNotFound {
			return fmt.Errorf("%d %s", status, text)
		}
		return nil
	}
	return &dataset{
		title: "bucket " + bucket, needsQuorum: isLinearizable,
		set: func(_ context.Context, name string, number int) error {
			return send(http.MethodPut, name, string(formatDocument(number)))
		},
		remove: func(_ context.Context, name string) error { return send(http.MethodDelete, name, "") },
		read: func(ctx context.Context, through *client.Client) (map[string]int, error) {
			listed, err := collectDocuments(through.Scan(ctx, bucket, client.List{R: "1"}))
			indexed, indexErr := collectDocuments(through.Query(ctx, bucket, client.Query{Index: "number", R: "1"}))
			if err = errors.Join(err, indexErr); err == nil && !maps.Equal(listed, indexed) {
				err = fmt.Errorf("the index differs from the listing: %s", describeDifference(indexed, listed))
			}
			return listed, err
		},
	}
}

func newSortedSet(cl *client.Client) *dataset {
	scores, one := kv.Key{Bucket: "collections", Name: "scores"}, client.Read{R: "1"}
	return &dataset{
		title: "the sorted set",
		set: func(ctx context.Context, name string, number int) error {
			_, err := cl.ZSet(scores).Set(ctx, map[string]float64{name: float64(number)}, client.Write{})
			return err
		},
		remove: func(ctx context.Context, name string) error {
			_, err := cl.ZSet(scores).Remove(ctx, []string{name}, client.Write{})
			return err
		},
		read: func(ctx context.Context, through *client.Client) (map[string]int, error) {
			found := make(map[string]int)
			for s, err := range through.ZSet(scores).ByScore(ctx, client.Scores{}, one) {
				if err != nil {
					return nil, err
				}
				found[s.Item] = int(s.Score)
			}
			count, err := through.ZSet(scores).Count(ctx, one)
			if err == nil && count != len(found) {
				err = fmt.Errorf("it has %d members, but counts %d", len(found), count)
			}
			return found, err
		},
	}
}

func newRedisHash(cl *redis.Client) *dataset {
	return &dataset{
		title: "the Redis hash", needsQuorum: true,
		set:    func(ctx context.Context, name string, number int) error { return cl.HSet(ctx, "h", name, number).Err() },
		remove: func(ctx context.Context, name string) error { return cl.HDel(ctx, "h", name).Err() },
		read: func(ctx context.Context, _ *client.Client) (map[string]int, error) {
			fields, err := cl.HGetAll(ctx, "h").Result()
			found := make(map[string]int)
			for name, text := range fields {
				found[name], _ = strconv.Atoi(text) // no field has the number 0
			}
			return found, err
		},
	}
}

// describeDifference lists the first names that differ. The number 0 stands for a missing name.
func describeDifference(got, want map[string]int) string {
	all := maps.Clone(want)
	maps.Copy(all, got)
	var wrong []string
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if got[name] != want[name] {
			wrong = append(wrong, fmt.Sprintf("%s is %d instead of %d", name, got[name], want[name]))
		}
	}
	return fmt.Sprintf("%d differences, such as %q", len(wrong), wrong[:min(len(wrong), 5)])
}

type rebuildTest struct {
	*clustertest.Cluster

	survivors []*clustertest.Node
	victim    *clustertest.Node
	datasets  []*dataset
}

// startRebuildTest starts and fills a cluster, whose third node has the given name.
func startRebuildTest(t *testing.T, name string) *rebuildTest {
	t.Helper()
	c := clustertest.New(t, founders, founders)
	c.Redis = true
	nodes := make([]*clustertest.Node, founders)
	for i := range nodes {
		nodes[i] = c.NewNode(i, "--partitions="+strconv.Itoa(rebuildPartitions), "--reap-after=5s", "--reap-every=1s")
	}
	r := &rebuildTest{Cluster: c, survivors: nodes[:2], victim: nodes[2]}
	r.victim.Name = name
	clustertest.StartAll(nodes...)
	cl, commands := r.connectTo(nodes[0]), redis.NewClient(&redis.Options{Addr: nodes[1].Redis, Protocol: 2})
	t.Cleanup(func() { _ = commands.Close() })
	for bucket, isLinearizable := range map[string]bool{"plain": false, "linearizable": true} {
		r.retry("creating bucket "+bucket, func() error {
			if _, err := cl.PutBucket(t.Context(), bucket, client.Properties{Home: isLinearizable, Quota: 1 << 30}); err != nil {
				return err
			}
			return cl.CreateIndex(t.Context(), bucket, client.Index{Name: "number", JSON: "/number", Type: client.IndexNumber})
		})
		r.datasets = append(r.datasets, newDocuments(nodes[0], bucket, isLinearizable))
	}
	r.datasets = append(r.datasets, newSortedSet(cl), newRedisHash(commands))
	var running sync.WaitGroup
	for _, d := range r.datasets {
		d.want = make(map[string]int)
		for i := 1; i <= rebuildKeys; i++ {
			d.want[strconv.Itoa(i)] = i
		}
		for writer := range writers {
			running.Go(func() {
				for i := 1 + writer; i <= rebuildKeys; i += writers {
					r.retry("filling "+d.title, func() error { return d.set(r.T.Context(), strconv.Itoa(i), i) })
				}
			})
		}
	}
	running.Wait()
	r.changeAll(changesWhileCopying)
	return r
}

// connectTo returns a client that uses only one node.
func (r *rebuildTest) connectTo(n *clustertest.Node) *client.Client {
	cl, err := client.New([]string{n.URL}, client.Config{Discovery: client.DiscoveryOff})
	if err != nil {
		r.T.Fatal(err)
	}
	r.T.Cleanup(cl.Close)
	return cl
}

// retry repeats an action until it succeeds. Any goroutine may call it.
func (r *rebuildTest) retry(description string, action func() error) {
	var err error
	if !clustertest.Poll(func() bool { err = action(); return err == nil || r.T.Failed() }) {
		r.T.Errorf("broken: %s: %v", description, err)
	}
}

// changeAll makes some changes in each dataset. It overwrites, deletes and creates names in turn.
func (r *rebuildTest) changeAll(count int) {
	var running sync.WaitGroup
	for _, d := range r.datasets {
		running.Go(func() {
			for range count {
				d.changes++
				old, number := 5*d.changes, rebuildKeys+5*d.changes // every fifth change concerns a large document
				name := strconv.Itoa([]int{old, old, number}[d.changes%3])
				if d.changes%3 == 1 {
					delete(d.want, name)
					r.retry("deleting in "+d.title, func() error { return d.remove(r.T.Context(), name) })
				} else {
					d.want[name] = number
					r.retry("writing to "+d.title, func() error { return d.set(r.T.Context(), name, number) })
				}
			}
		})
	}
	running.Wait()
}

// interruptEachPhase rebuilds the victim, and starts it again after each call of interrupt.
func (r *rebuildTest) interruptEachPhase(interrupt func()) {
	dir := r.victim.DataDir()
	for phase := phaseCopying; findRebuildPhase(dir) != phaseSwitched; phase = min(phase+1, phaseSwitched) {
		r.rebuildUntil(phase, interrupt)
		r.T.Logf("an interruption has left the phase %v", findRebuildPhase(dir))
	}
	r.victim.Start("--rejoin-empty")
	r.changeAll(changesWhileCopying)
	r.victim.AwaitReady()
	if _, err := os.Stat(filepath.Join(dir, "engine.2")); !errors.Is(err, os.ErrNotExist) {
		r.T.Errorf("broken: the restart has left the second engine's folder: %v", err)
	}
}

// rebuildUntil starts the victim, changes data while it copies, and calls then in the given phase. On a busy machine, the rebuild may
// have got further by that time.
func (r *rebuildTest) rebuildUntil(phase rebuildPhase, then func()) {
	r.changeAll(changesWhileDown)
	r.victim.Start("--rejoin-empty")
	r.awaitPhase("the files of the previous copy are deleted", func(p rebuildPhase) bool { return p == phaseIdle || p == phaseSwitched })
	r.awaitPhase("the bulk copy begins", func(p rebuildPhase) bool { return p >= phaseCopying })
	var changing sync.WaitGroup
	defer changing.Wait()
	changing.Go(func() { r.changeAll(changesWhileCopying) })
	r.awaitPhase("the phase is "+phase.String(), func(p rebuildPhase) bool { return p >= phase })
	then()
}

// awaitPhase polls much more often than [clustertest.Await], because a phase may last only some milliseconds.
func (r *rebuildTest) awaitPhase(description string, isReached func(rebuildPhase) bool) {
	for began := time.Now(); !isReached(findRebuildPhase(r.victim.DataDir())); pause(r.T, time.Millisecond) {
		if time.Since(began) > clustertest.Timeout || !r.victim.Running() {
			r.T.Fatalf("broken: gave up waiting until %s\n%s", description, r.victim.Log())
		}
	}
}

func (r *rebuildTest) fetchJSON(n *clustertest.Node, target string, into any) error {
	status, text := clustertest.Send(http.MethodGet, n.Admin, "/v1"+target, "")
	if status != http.StatusOK {
		return fmt.Errorf("GET %s at %s: %d %s", target, n.Name, status, text)
	}
	return json.Unmarshal([]byte(text), into)
}

func (r *rebuildTest) findID(n *clustertest.Node) kv.NodeID {
	var c schema.Cluster
	r.retry("reading the members", func() error { return r.fetchJSON(n, "/cluster", &c) })
	return c.Nodes[slices.IndexFunc(c.Nodes, func(m schema.Node) bool { return m.Name == n.Name })].ID
}

// compareWithSurvivors waits until the victim is in sync, and compares its records, trees and quota totals with those of the others.
func (r *rebuildTest) compareWithSurvivors() {
	r.retry("finishing the rebuild", func() error {
		if status, text := clustertest.Send(http.MethodGet, r.victim.Listen, "/readyz?synced", ""); status != http.StatusOK {
			return fmt.Errorf("%s\n%s", text, r.victim.Log())
		}
		return nil
	})
	r.retry("comparing the records", func() error {
		if out, err := r.CLI(r.victim.URL, "status", "--replicas"); err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return nil
	})
	clustertest.Await(r.T, "the rebuilt node collects garbage", func() bool { return r.victim.Metric("starling_reap_reaped_total") > 0 })
	for _, n := range r.survivors {
		r.retry("comparing the trees", func() error { return r.compareTrees(n) })
		r.retry("comparing the quota totals", func() error { return r.compareTotals(n) })
	}
	if damaged := r.victim.Metric("starling_scrub_damaged_total") + r.victim.Metric("starling_store_corrupt_total"); damaged > 0 {
		r.T.Errorf("broken: the rebuilt node has found damage\n%s", r.victim.Log())
	}
}

func (r *rebuildTest) compareTrees(peer *clustertest.Node) error {
	for p := range rebuildPartitions {
		var got, want schema.BackupTrees
		target := "/backup/look?partition=" + strconv.Itoa(p)
		if err := errors.Join(r.fetchJSON(r.victim, target, &got), r.fetchJSON(peer, target, &want)); err != nil {
			return err
		}
		if !bytes.Equal(got.Partitions[0].Tree, want.Partitions[0].Tree) {
			return fmt.Errorf("partition %d differs from that of %s", p, peer.Name)
		}
	}
	return nil
}

func (r *rebuildTest) compareTotals(peer *clustertest.Node) error {
	var got, want schema.NodeUsage
	measure := func(n *clustertest.Node, into *schema.NodeUsage) error {
		return r.fetchJSON(n, "/usage?quotas=true&nodes="+r.findID(n).String(), into)
	}
	if err := errors.Join(measure(r.victim, &got), measure(peer, &want)); err != nil {
		return err
	}
	if plain := got.Buckets["plain"]; !plain.Exact || plain.Keys == 0 || !maps.Equal(got.Buckets, want.Buckets) {
		return fmt.Errorf("the rebuilt node has %+v, and %s has %+v", got.Buckets, peer.Name, want.Buckets)
	}
	return nil
}

// checkAlone stops the survivors in turn, and reads all data that the remaining nodes can serve.
func (r *rebuildTest) checkAlone() {
	through := r.connectTo(r.victim)
	for i, n := range r.survivors {
		n.Kill()
		for _, d := range r.datasets {
			if hasQuorum := i == 0; d.needsQuorum != hasQuorum {
				continue
			}
			var got map[string]int
			r.retry("reading "+d.title, func() (err error) { got, err = d.read(r.T.Context(), through); return err })
			if !maps.Equal(got, d.want) {
				r.T.Errorf("broken: %s has %s", d.title, describeDifference(got, d.want))
			}
		}
	}
}
