package sim

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/memory"
)

// readScene is a cluster with three replicas of one key, whose value is in its log record.
type readScene struct {
	t                   *testing.T
	run                 *linearRun
	key                 kv.Key
	home, second, third *machine
	reader              plainReader
}

// plainReader reads the value of a key from a quorum. It returns "" if there is none.
type plainReader func(context.Context, *coordinator.Coordinator, kv.Key) (string, error)

// playReadScene plays a scene once for each path that a plain read can take. The key starts with the value "old".
func playReadScene(t *testing.T, play func(*readScene)) {
	t.Helper()
	playReadSceneOn(t, 3, play)
}

func playReadSceneOn(t *testing.T, nodes int, play func(*readScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	for name, reader := range map[string]plainReader{
		"get": func(ctx context.Context, c *coordinator.Coordinator, key kv.Key) (string, error) {
			got, err := c.Get(ctx, coordinator.Get{Key: key})
			if len(got.Values) == 0 {
				return "", err
			}
			return string(got.Values[0].Data), err
		},
		"query": func(ctx context.Context, c *coordinator.Coordinator, key kv.Key) (string, error) {
			got, err := c.Query(ctx, coordinator.Query{Key: key, Items: []coordinator.Item{{Kind: kv.ItemList, Name: "any"}}})
			return string(got.Own.Data), err
		},
		"values": readAsGetDoes,
		"batch": func(ctx context.Context, c *coordinator.Coordinator, key kv.Key) (string, error) {
			req := &coordinator.Request{Query: coordinator.Query{Key: key, Kinds: true}}
			c.Batch(ctx, []*coordinator.Request{req})
			return string(req.QueryResult.Own.Data), req.Err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newLinearRun(1, LinearConfig{}, nodes)
				r.plan.Repairs.Exchange = time.Hour // the scenes choose their repairs
				r.start()
				defer r.stop()
				r.putBucket(ungroupedDB, true)
				s := &readScene{t, r, r.findKey(ungroupedDB, "k"), r.owners[0], r.owners[1], r.owners[2], reader}
				s.mustCall(s.home, "SET", s.key.Name, "old")
				play(s)
			})
		})
	}
}

func (s *readScene) mustCall(m *machine, args ...string) {
	s.t.Helper()
	if reply, ok := s.run.callDirectly(m, ungroupedDB, args...); !ok {
		s.t.Fatalf("%v at %s: %q", args, m.name, reply)
	}
	s.run.wait(50 * time.Millisecond)
}

func (s *readScene) readValue(m *machine) (value string) {
	s.t.Helper()
	c := m.process.Coordinator()
	err := s.run.runRequest("plain read", func(ctx context.Context) (err error) {
		value, err = s.reader(ctx, c, s.key)
		return err
	})
	if err != nil {
		s.t.Fatalf("read at %s: %v", m.name, err)
	}
	return value
}

func (s *readScene) getRecord(m *machine) kv.Record {
	s.t.Helper()
	record, _, err := m.process.Replica().Inspect(s.key)
	if err != nil {
		s.t.Fatal(err)
	}
	return record
}

// strandWrite isolates m, the current home, and makes it store a write that reaches no other replica.
func (s *readScene) strandWrite(m *machine, args ...string) (reconnect func()) {
	s.t.Helper()
	r, p, before := s.run, m.process, s.getRecord(m)
	reconnect = s.isolateNode(m)
	r.requests.Go(func() { _, _ = p.redis.call(ungroupedDB, args) }) // the outcome is unknown
	r.wait(10 * time.Second)
	if kv.CompareVersions(s.getRecord(m), before) <= 0 {
		s.t.Fatalf("%s has not stored %v", m.name, args)
	}
	return reconnect
}

func (s *readScene) isolateNode(m *machine) (reconnect func()) {
	return s.run.startFault(plan.Isolate, m, nil, time.Hour)
}

// copyRecord repairs the key at one replica, even across a network partition.
func (s *readScene) copyRecord(from, to *machine) {
	s.run.repairRecord(from, to, s.key, 0)
	s.run.waitForRepairs()
}

// checkValueStays checks that the key keeps the value that a read has returned, once all replicas are repaired.
func (s *readScene) checkValueStays(seen string) {
	s.t.Helper()
	s.run.repairAll()
	if final := s.readValue(s.third); final != seen {
		s.t.Errorf("a read returned %q, and a later one %q", seen, final)
	}
}

func TestReadCommitsValueThatOneReplicaHas(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		s.strandWrite(s.home, "SET", s.key.Name, "new")()
		seen := s.readValue(s.home)
		s.run.startFault(plan.Kill, s.home, nil, time.Hour)
		s.checkValueStays(seen)
	})
}

// Two homes in turn append to the value, and store that only on their own disks. A repair then gives the first
// write a quorum of equal copies, although the second outranks it.
func TestReadDistrustsRepairedCopy(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		reconnectHome := s.strandWrite(s.home, "APPEND", s.key.Name, "+first")
		s.mustCall(s.second, "SET", s.run.findKey(ungroupedDB, "neighbor").Name, "x")
		reconnectSecond := s.strandWrite(s.second, "APPEND", s.key.Name, "+second")
		reconnectHome()
		// The first home learns of the second's epoch. That can take it a whole request.
		s.run.callDirectly(s.home, ungroupedDB, "DEL", s.run.findKey(ungroupedDB, "neighbor").Name)
		s.copyRecord(s.home, s.third)
		seen := s.readValue(s.home)
		if !strings.HasSuffix(seen, "+first") {
			s.t.Fatalf("the read returned %q, which no reachable replica has", seen)
		}
		reconnectSecond()
		s.checkValueStays(seen)
	})
}

// Reads count a copy of the current epoch as proof of its commit, so the copy must be durable.
func TestRepairedCopySurvivesPowerCut(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		s.strandWrite(s.home, "SET", s.key.Name, "new")
		s.copyRecord(s.home, s.third)
		s.third.reboots++
		s.third.crash(memory.LoseAll, true)
		s.run.restartMachine(s.third)
		s.run.wait(time.Second)
		if kv.CompareVersions(s.getRecord(s.third), s.getRecord(s.home)) != 0 {
			s.t.Error("the copy is lost")
		}
	})
}

func TestExpiredKeyDoesNotReturn(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		s.mustCall(s.home, "PEXPIRE", s.key.Name, "500")
		reconnect := s.strandWrite(s.home, "PERSIST", s.key.Name)
		seen := s.readValue(s.third)
		reconnect()
		s.checkValueStays(seen)
	})
}

func TestUnlistedKeyDoesNotReturn(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		s.mustCall(s.home, "PEXPIRE", s.key.Name, "500")
		reconnect := s.strandWrite(s.home, "PERSIST", s.key.Name)
		s.checkUnlisted(s.third)
		reconnect()
		s.checkValueStays("")
	})
}

// As in [TestReadDistrustsRepairedCopy], a repair gives an uncommitted delete a quorum of equal copies.
func TestListingDistrustsRepairedTombstone(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		neighbor := s.run.findKey(ungroupedDB, "neighbor").Name
		reconnectHome := s.strandWrite(s.home, "DEL", s.key.Name)
		s.mustCall(s.second, "SET", neighbor, "x")
		reconnectSecond := s.strandWrite(s.second, "APPEND", s.key.Name, "+second")
		reconnectHome()
		s.run.callDirectly(s.home, ungroupedDB, "DEL", neighbor)
		s.copyRecord(s.home, s.third)
		s.checkUnlisted(s.home)
		reconnectSecond()
		s.checkValueStays("")
	})
}

// checkUnlisted checks that a listing by prefix omits the key.
func (s *readScene) checkUnlisted(at *machine) {
	s.run.requests.Go(func() {
		l := coordinator.List{Bucket: s.key.Bucket, Prefix: s.key.Name, ConfirmAbsence: true}
		if page, err := at.process.Coordinator().List(s.t.Context(), l); err != nil || len(page.Keys) > 0 {
			s.t.Errorf("listed %v: %v", page.Keys, err)
		}
	})
	s.run.wait(10 * time.Second)
}

func TestReadAfterRestartWritesNothing(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		before := s.getRecord(s.home)
		s.run.startFault(plan.Kill, s.home, nil, time.Second)
		s.run.wait(10 * time.Second)
		s.mustCall(s.home, "SET", s.run.findKey(ungroupedDB, "neighbor").Name, "x")
		for _, m := range s.run.owners {
			if got := s.readValue(m); got != "old" || kv.CompareVersions(s.getRecord(s.home), before) != 0 {
				s.t.Errorf("%s read %q, and the version went from %v to %v", m.name, got, before.Home, s.getRecord(s.home).Home)
			}
		}
	})
}

// strandWriteOnFullDisks leaves a write on the isolated home only, and then fills the disks of the given nodes.
func (s *readScene) strandWriteOnFullDisks(full []*machine, room float64) (reconnect func()) {
	s.t.Helper()
	reconnect = s.strandWrite(s.home, "SET", s.key.Name, "new")
	for _, m := range full {
		s.run.injectFault(plan.Fault{Kind: plan.FullDisk, Node: m.index, Size: room})
	}
	s.run.wait(5 * time.Second)
	return reconnect
}

// roomForRemovals is the size of a full-disk fault with which a disk still takes removals, metadata and a new home's catch-up.
const roomForRemovals = 0.45

// Full disks keep the home from committing a write that only it has. Reads must work, and must not show the write unless the
// next home commits it. With room for its catch-up, that depends on which replica replies to it first.
func TestReadsOnFullDisks(t *testing.T) {
	for _, room := range []float64{0, roomForRemovals} {
		for firstFull := range 2 {
			playReadScene(t, func(s *readScene) {
				s.strandWriteOnFullDisks(s.run.owners[firstFull:], room)()
				stranded, want := s.getRecord(s.home), "old"
				for i, m := range slices.Repeat(s.run.owners, 2) {
					begun := s.run.sched.Now()
					got := s.readValue(m)
					if i == 0 && room > 0 && s.isTakenOver(stranded) {
						want = "new"
					}
					if took := s.run.sched.Now() - begun; got != want || took > 300*time.Millisecond {
						s.t.Errorf("%s read %q after %v, want %q", m.name, got, took, want)
					}
				}
			})
		}
	}
}

// With full disks and a replica down, no quorum agrees on the key. A read must not show the write that only the home has.
func TestReadFailsOnFullDisks(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		reconnect := s.strandWriteOnFullDisks(s.run.owners, 0)
		s.run.startFault(plan.Kill, s.third, nil, time.Hour)
		reconnect()
		for _, m := range []*machine{s.home, s.second} {
			var got string
			err := s.run.runRequest("plain read", func(ctx context.Context) (err error) {
				got, err = s.reader(ctx, m.process.Coordinator(), s.key)
				return err
			})
			if !coordinator.IsDiskFull(err) {
				s.t.Errorf("%s read %q, %v; want the error for a full disk", m.name, got, err)
			}
		}
	})
}

// isTakenOver reports whether a majority holds the data of the record under a later epoch.
func (s *readScene) isTakenOver(record kv.Record) bool {
	s.t.Helper()
	copies := 0
	for _, m := range s.run.owners {
		if held := s.getRecord(m); held.HomeNumber() > record.HomeNumber() && held.SameDataAs(record) {
			copies++
		}
	}
	return copies > len(s.run.owners)/2
}

// A write that the next home finds on nearly full disks is committed, and so outlives the first home.
func TestReadCommitsValueOnFullDisks(t *testing.T) {
	playReadScene(t, func(s *readScene) {
		s.strandWriteOnFullDisks(s.run.owners, roomForRemovals)()
		stranded := s.getRecord(s.home)
		reconnect := s.run.net.Cut(linksBetween(s.second, s.third)...) // the next home's quorum must include the first
		if got := s.readValue(s.home); got != "new" || !s.isTakenOver(stranded) {
			s.t.Fatalf("read %q, committed: %t; want the new value, committed", got, s.isTakenOver(stranded))
		}
		reconnect()
		s.run.startFault(plan.Kill, s.home, nil, time.Hour)
		if got := s.readValue(s.third); got != "new" {
			s.t.Errorf("read %q without the first home", got)
		}
	})
}
