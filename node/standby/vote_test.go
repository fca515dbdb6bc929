package standby

import (
	"cmp"
	"encoding/json"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
)

// Attempts overlap, lose requests and replies, and withdraw each other. At most one point may get a majority.
func TestVotesChooseOnePoint(t *testing.T) {
	for seed := range uint64(3000) {
		rng, votes := rand.New(rand.NewPCG(seed, 0)), make([]vote, 2+seed%4)
		send := func(r request) reports {
			all := make(reports, len(votes))
			for i := range votes {
				if rng.IntN(4) > 0 {
					if votes[i] = r.applyTo(votes[i]); rng.IntN(8) > 0 {
						all[i].Vote = votes[i]
					}
				}
			}
			return all
		}
		var accepts []request
		var chosen *Point
		for round := range uint64(12) {
			b, own := ballot{Round: round + 1}, []*Point{nil, {}, {}}[rng.IntN(3)]
			if all := send(request{Kind: kindPrepare, Ballot: b}); all.hasMajority(func(r report) bool { return r.Vote.Promised == b }) {
				accepts = append(accepts, request{Kind: kindAccept, Ballot: b, Point: cmp.Or(all.findBindingPoint(b), own)})
			}
			for _, a := range accepts {
				if rng.IntN(2) == 0 && send(a).hasMajority(func(r report) bool { return r.Vote.Accepted == a.Ballot }) {
					if chosen = cmp.Or(chosen, a.Point); chosen != a.Point {
						t.Fatalf("seed %d: a second proposal has a majority", seed)
					}
				}
			}
		}
	}
}

func TestWipedNodeNeedsWitnesses(t *testing.T) {
	for third, want := range map[State]bool{StateLoading: true, StateUnreachable: false, StatePromoting: false, StatePromoted: false} {
		all := reports{
			{Status: NodeStatus{State: StateUnreachable}}, {Status: NodeStatus{State: StateFollowing}}, {Status: NodeStatus{State: third}},
		}
		if all.isUndecided() != want {
			t.Errorf("with the third node %s, want %v", third, want)
		}
	}
}

func TestAuthenticationStaysOn(t *testing.T) {
	off, on := access.Table{}.Append(nil), access.Table{}.Set(true, 1, time.Now()).Append(nil)
	for want, catalogs := range map[bool][]backup.Catalog{
		true:  {{}, {Access: on}, {Access: on, IsOpen: true}, {Access: []byte("damaged"), IsOpen: true}},
		false: {{IsOpen: true}, {Access: off}},
	} {
		for _, c := range catalogs {
			if table, _ := buildAccessTable(c, time.Now()); table.AuthRequired() != want {
				t.Errorf("%+v: want %v", c, want)
			}
		}
	}
}

const migratingBucket = `{"bucket":"moving","policy":"lww","n":5,"n_in_use":[2,5],"n_pending":["n1"]}`

func TestBucketTableResumesOnlyOpenMigrations(t *testing.T) {
	table, err := buildBucketTable(backup.Catalog{Deletes: map[string]uint64{"gone": 2, "moving": 1}, Buckets: []json.RawMessage{
		[]byte(migratingBucket), []byte(`{"bucket":"settled","n":5,"home":true}`), []byte(`{"bucket":"homing","home":true,"n_pending":["n1"]}`),
	}}, 3)
	moving, _ := table.Get("moving")
	if err != nil || !slices.Equal(table.Migrating(), []string{"homing", "moving"}) || !slices.Equal(moving.Factors.All(), []int{2, 5}) {
		t.Errorf("migrating: %v, %+v, %v", table.Migrating(), moving, err)
	}
	if gone, _ := table.Get("gone"); !gone.Deleted || gone.Generation != 2 || moving.Generation != 2 {
		t.Errorf("the deletes are not counted: %+v, %+v", gone, moving)
	}
}

// All nodes build the table by themselves, so they must arrive at the same ID for an index.
func TestBucketTableHasIndexes(t *testing.T) {
	const users = `{"bucket":"users","indexes":[{"name":"age","json":"/age","type":"number"}]}`
	catalog := backup.Catalog{Buckets: []json.RawMessage{[]byte(users)}}
	table, err := buildBucketTable(catalog, 3)
	other, _ := buildBucketTable(catalog, 3)
	if all := table.Indexes(); err != nil || len(all) != 1 || all[0].Pointer != "/age" || table.Digest() != other.Digest() {
		t.Errorf("got %+v, %v", all, err)
	}
}

func FuzzBuildBucketTable(f *testing.F) {
	f.Add([]byte(migratingBucket))
	f.Fuzz(func(_ *testing.T, document []byte) {
		_, _ = buildBucketTable(backup.Catalog{Buckets: []json.RawMessage{document}}, 3)
	})
}
