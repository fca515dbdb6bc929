package redisimport

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestMissingReplica(t *testing.T) {
	type info = map[string]string
	const a, b = "ip=a,port=1,state=online,offset=5,lag=1", "ip=b,port=1,state=online,offset=5,lag=0"
	for name, c := range map[string]struct {
		source, replica info
		after           time.Duration
		waits, fails    bool
	}{
		"promoted":     {source: info{"slave0": b}, replica: info{"role": "master"}, fails: true},
		"moved":        {replica: info{"role": "slave", "master_link_status": "up", "master_replid": "other"}, fails: true},
		"chained":      {replica: info{"role": "slave", "master_link_status": "up", "master_replid": "id"}},
		"reconnecting": {replica: info{"role": "slave", "master_link_status": "down"}},
		"just left":    {source: info{"slave0": b}, waits: true},
		"crashed":      {source: info{"slave0": b}, after: failoverTime},
		"partitioned":  {source: info{"slave0": a + "9", "slave1": b + "9"}, after: failoverTime, fails: true},
	} {
		h, now := replicaHistory{}, time.Now()
		all := info{"slave0": a, "slave1": b}
		h.addInfo(info{"slave0": "ip=backup,port=0,state=online,offset=0,lag=0"}, now)
		h.addInfo(all, now)
		h.addInfo(c.source, now)
		h.addInfo(c.source, now.Add(c.after))
		if waits, err := h.checkMissing(h.listMissing()[0], c.replica, "id", now.Add(c.after)); waits != c.waits || (err != nil) != c.fails {
			t.Errorf("%s: got %v, %v", name, waits, err)
		}
		if h.addInfo(all, now); len(h.listMissing()) > 0 {
			t.Errorf("%s: %v are missing after all have returned", name, h.listMissing())
		}
	}
}

func buildState(t *testing.T, info map[string]string) *sourceState {
	t.Helper()
	state := &sourceState{runIDs: map[string]string{}}
	if err := state.addServer(Address{}, info); err != nil {
		t.Fatal(err)
	}
	return state
}

func TestChangeOfRoleIsNoticed(t *testing.T) {
	earlier := *buildState(t, map[string]string{"master_replid2": "a1"})
	for _, info := range []map[string]string{{"master_replid2": "b2"}, {"master_host": "h", "master_link_status": "up"}} {
		if buildState(t, info).hasSameLayout(earlier) {
			t.Errorf("%v was not noticed", info)
		}
	}
	if !buildState(t, map[string]string{"master_replid2": "00"}).hasSameLayout(earlier) {
		t.Error("the expiry of the replication backlog counts as a failover")
	}
}

func TestEvictionIsReported(t *testing.T) {
	for c, want := range map[[2]string]bool{{"9", "volatile-lru"}: true, {"0", "allkeys-lru"}: false, {"9", "noeviction"}: false} {
		notes := buildState(t, map[string]string{"maxmemory": c[0], "maxmemory_policy": c[1]}).listNotes()
		if strings.Contains(fmt.Sprint(notes), "never evicts") != want {
			t.Errorf("%v: got %q", c, notes)
		}
	}
}
