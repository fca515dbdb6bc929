package sim

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// These scenes check that a command takes one step, reads one version, and keeps its place on its connection. Most
// need no fault: a second client's commands arrive between the messages of the first.

// stepScene is a cluster of three nodes with the linearizable databases ungroupedDB and wholeDB.
type stepScene struct {
	*linearRun

	t *testing.T
}

func playStepScene(t *testing.T, seeds uint64, play func(stepScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	for seed := uint64(0); seed < seeds && !t.Failed(); seed++ {
		synctest.Test(t, func(t *testing.T) {
			r := newLinearRun(seed, LinearConfig{}, 3)
			r.start()
			defer r.stop()
			r.putBucket(ungroupedDB, true)
			r.putBucket(wholeDB, true)
			play(stepScene{r, t})
		})
	}
}

// send pipelines commands on a new connection to a node, and returns each reply with its elements joined by spaces.
func (s stepScene) send(node, database int, commands ...string) (replies []string) {
	conn, err := s.owners[node].process.redis.listener.dial()
	if err != nil {
		panic(err)
	}
	defer conn.Close()
	var request bytes.Buffer
	for _, line := range append([]string{"SELECT " + strconv.Itoa(database)}, commands...) {
		args := strings.Fields(line)
		fmt.Fprintf(&request, "*%d\r\n", len(args))
		for _, arg := range args {
			fmt.Fprintf(&request, "$%d\r\n%s\r\n", len(arg), arg)
		}
	}
	s.requests.Go(func() { _, _ = request.WriteTo(conn) })
	receiver := linear.NewConn(struct {
		io.Reader
		io.Writer
	}{conn, io.Discard})
	for range 1 + len(commands) {
		elements, err := receiver.Call()
		if err != nil || linear.IsError(elements) {
			s.t.Errorf("%.40q: %v %v", commands, elements, err)
		}
		replies = append(replies, strings.Join(elements, " "))
	}
	return replies[1:]
}

// transact sends commands between MULTI and EXEC, and returns the reply of EXEC.
func (s stepScene) transact(node, database int, commands ...string) string {
	return s.send(node, database, slices.Concat([]string{"MULTI"}, commands, []string{"EXEC"})...)[len(commands)+1]
}

// runClients runs the cluster until all clients have returned.
func (s stepScene) runClients(clients ...func()) {
	_ = s.runRequest("clients", func(context.Context) error {
		var all sync.WaitGroup
		for _, client := range clients {
			all.Go(client)
		}
		all.Wait()
		return nil
	})
}

// pauseClient makes the calling client wait in the scene's virtual time.
func (stepScene) pauseClient(d time.Duration) { time.Sleep(d) }

// runBeside repeats the background client's request until the foreground client has returned.
func (s stepScene) runBeside(background func(i int), foreground func()) {
	var done atomic.Bool
	s.runClients(func() {
		for i := 0; !done.Load(); i++ {
			background(i)
		}
	}, func() {
		defer done.Store(true)
		foreground()
	})
}

func (s stepScene) expectReply(database int, command, want string) {
	s.t.Helper()
	var got string
	if s.runClients(func() { got = s.send(0, database, command)[0] }); got != want {
		s.t.Errorf("%.40s: %.100q, want %.100q", command, got, want)
	}
}

func (s stepScene) setProperties(p bucket.Properties) {
	s.runClients(func() {
		change := bucket.Change{Policy: bucket.LWW, Properties: p}
		if _, err := s.owners[0].process.PutBucket(s.t.Context(), s.databases[wholeDB], change); err != nil {
			s.t.Error(err)
		}
	})
}

func numberWords(format string, n int) string {
	var all strings.Builder
	for i := range n {
		fmt.Fprintf(&all, " "+format, i)
	}
	return all.String()
}

func (s stepScene) pushLongList(key string) {
	for i := 1; i <= 12; i++ {
		s.expectReply(wholeDB, "RPUSH "+key+numberWords("%03000d", 100), strconv.Itoa(100*i))
	}
}

func TestDeleteOfLongListSparesLaterPushes(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.pushLongList("jobs")
		var later []string
		s.runBeside(func(i int) {
			if length, _ := strconv.Atoi(s.send(1, wholeDB, fmt.Sprint("RPUSH jobs ", i))[0]); length <= 1200 {
				later = append(later, strconv.Itoa(i))
			}
		}, func() {
			s.send(2, wholeDB, "DEL jobs")
			time.Sleep(300 * time.Millisecond) // the pushes go on while the storage is freed
		})
		s.wait(time.Second)
		s.expectReply(wholeDB, "LRANGE jobs 0 -1", strings.Join(later, " "))
	})
}

// Garbage collection needs all members, so only the home's sweep can free the list here.
func TestDeletedListIsSweptWithNodeDown(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.pushLongList("jobs")
		s.startFault(plan.Kill, s.owners[2], nil, time.Hour)
		s.expectReply(wholeDB, "DEL jobs", "1")
		s.wait(5 * time.Second)
		slot := kv.Slot{Partition: s.partition, Key: kv.Key{Bucket: s.databases[wholeDB], Name: "jobs"}}
		if items, err := s.owners[1].process.Store().ItemsOf(slot, kv.ItemList); err != nil || items.Shown > 0 || items.Records == 0 {
			s.t.Errorf("a replica holds %+v (%v), want only tombstones", items, err)
		}
	})
}

func TestEmptiedLongListLosesItsExpiry(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.pushLongList("jobs")
		s.expectReply(wholeDB, "EXPIRE jobs 1000", "1")
		s.expectReply(wholeDB, "LTRIM jobs 1 0", "OK")
		s.expectReply(wholeDB, "EXISTS jobs", "0")
		s.expectReply(wholeDB, "RPUSH jobs new", "1")
		s.expectReply(wholeDB, "TTL jobs", "-1")
	})
}

func TestNewSetDoesNotInheritExpiry(t *testing.T) {
	playStepScene(t, 4, func(s stepScene) {
		s.runClients(func() { s.send(0, ungroupedDB, "SADD room ann", "EXPIRE room 1000") })
		const addIfMissing = "EVAL return(redis.call('exists',KEYS[1])==0)and(redis.call('sadd',KEYS[1],'bob')) 1 room"
		s.runClients(func() { s.send(1, ungroupedDB, "SREM room ann") }, func() {
			for range 20 {
				s.send(2, ungroupedDB, addIfMissing)
			}
		})
		s.expectReply(ungroupedDB, "TTL room", "-1")
	})
}

// The transaction is stored after the expiry that it sets, because another key's step waits for two paused replicas.
func TestDelayedStepKeepsItsExpiry(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.expectReply(wholeDB, "MSET other 0 hits 0", "OK")
		s.wait(time.Second)
		s.startFault(plan.Pause, s.owners[1], nil, 1500*time.Millisecond)
		s.startFault(plan.Pause, s.owners[2], nil, 1500*time.Millisecond)
		s.runClients(func() { s.send(0, wholeDB, "INCR other") }, func() {
			time.Sleep(30 * time.Millisecond)
			s.transact(0, wholeDB, "INCR hits", "PEXPIRE hits 1000")
		})
		s.wait(2 * time.Second)
		s.expectReply(wholeDB, "TTL hits", "-2")
	})
}

func TestReadOfSeveralPagesSeesOneVersion(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.expectReply(ungroupedDB, "ZADD top 0 a"+numberWords("1 m%d", 1100), "1101")
		s.runBeside(func(i int) {
			s.transact(1, ungroupedDB, "ZREM top "+"az"[i%2:][:1], "ZADD top 0 "+"za"[i%2:][:1])
		}, func() {
			for range 8 {
				all, first := s.send(2, ungroupedDB, "ZRANGE top 0 -1")[0], s.send(2, ungroupedDB, "ZRANGEBYSCORE top 0 0")[0]
				if n := len(strings.Fields(all)); n != 1101 || len(first) != 1 {
					s.t.Errorf("read %d members, and %q with the score 0", n, first)
				}
			}
		})
	})
}

func TestPipelinedReadsOfGroupRunInOrder(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.runBeside(func(i int) { s.send(1, wholeDB, fmt.Sprintf("MSET a %05d b %05[1]d c %05[1]d", i)) }, func() {
			time.Sleep(100 * time.Millisecond)
			for range 40 {
				if got := s.send(2, wholeDB, "GET a", "GET b", "GET c"); !slices.IsSorted(got) {
					s.t.Errorf("keys that only grow together were read as %v", got)
				}
			}
		})
	})
}

// The returning home has an old copy of the watched key, and the transaction writes only the group's own key.
func TestWatchNoticesWriteThatHomeMissed(t *testing.T) {
	playStepScene(t, 4, func(s stepScene) {
		s.expectReply(wholeDB, "SET watched old", "OK")
		s.wait(time.Second)
		conn, _ := s.owners[1].process.redis.listener.dial()
		defer conn.Close()
		call := func(args ...string) (reply []string) {
			s.runClients(func() { reply, _ = linear.NewConn(conn).Call(args...) })
			return reply
		}
		call("SELECT", strconv.Itoa(wholeDB))
		call("WATCH", "watched")
		call("MULTI")
		call("SET", kv.Key{Bucket: s.databases[wholeDB]}.Log().Name, "1")
		rejoin := s.startFault(plan.Isolate, s.owners[0], nil, time.Hour)
		s.runClients(func() { s.send(2, wholeDB, "SET watched new") })
		s.wait(time.Second)
		rejoin()
		if reply := call("EXEC"); !slices.Equal(reply, []string{"nil"}) {
			s.t.Errorf("EXEC replied %q although the watched key has changed", reply)
		}
	})
}

// One of the keys expires in every millisecond, and so between any run of the command and its commit.
func TestStepFinishesWhileItsKeysExpire(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		const script = "for i=1,500 do redis.call('set','k'..i,1,'px',100+i)end"
		s.runClients(func() { _, _ = s.owners[0].process.redis.call(wholeDB, []string{"EVAL", script, "1", "k"}) })
		s.wait(100 * time.Millisecond)
		s.expectReply(wholeDB, "SET stays 1", "OK")
		begun := s.sched.Now()
		s.expectReply(wholeDB, "FLUSHDB", "OK")
		if took := s.sched.Now() - begun; took > 200*time.Millisecond {
			s.t.Errorf("FLUSHDB took %v", took)
		}
		s.expectReply(wholeDB, "DBSIZE", "0")
	})
}

func TestUpdateKeepsKeyExemptFromDefaultTTL(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.setProperties(bucket.Properties{TTL: time.Hour})
		s.expectReply(wholeDB, "SET k 1", "OK")
		s.expectReply(wholeDB, "PERSIST k", "1")
		for _, commands := range [][]string{{"APPEND k 1"}, {"SET k 2 KEEPTTL"}, {"INCR k"}, {"RENAME k j", "RENAME j k"}} {
			s.runClients(func() { s.transact(0, wholeDB, commands...) })
			s.expectReply(wholeDB, "TTL k", "-1")
		}
		s.runClients(func() { s.send(0, wholeDB, "HSET h f 1", "PERSIST h") })
		s.expectReply(wholeDB, "DEL h", "1")
		s.expectReply(wholeDB, "HSET h f 1", "1")
		s.expectReply(wholeDB, "TTL h", "3600")
	})
}

// A transaction must not be told "too large" because of another request in its batch.
func TestRefusalReachesOnlyItsOwnRequest(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.setProperties(bucket.Properties{MaxValue: 100})
		increment := func() {
			for range 10 {
				if a, b, _ := strings.Cut(s.transact(1, wholeDB, "INCR a", "INCR b"), " "); a != b {
					s.t.Errorf("a transaction saw %s and %s", a, b)
				}
				s.send(1, wholeDB, "MGET a b")
			}
		}
		s.runClients(increment, increment, increment, func() {
			for range 20 {
				reply, _ := s.owners[2].process.redis.call(wholeDB, []string{"MSET", "x", "1", "y", strings.Repeat("v", 200)})
				if !linear.IsError(reply) {
					s.t.Errorf("a value above max_value got the reply %q", reply)
				}
			}
		})
		s.expectReply(wholeDB, "MGET a b x", "30 30 nil")
	})
}
