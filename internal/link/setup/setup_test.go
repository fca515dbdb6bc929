package setup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// maxEvents exceeds the number of events of one attempt.
const maxEvents = 36

func (w *fakeWorld) requireLinks(t *testing.T, wantAll, wantWorking int) {
	t.Helper()
	if all, working := w.countLinks(t.Context()); all != wantAll || working != wantWorking {
		t.Fatalf("the nodes have %d links, of which %d work; want %d and %d", all, working, wantAll, wantWorking)
	}
}

func (w *fakeWorld) mustAddLink(t *testing.T) {
	t.Helper()
	if err := w.addLink(t.Context(), "a", "b", AddLinkRequest{}); err != nil {
		t.Fatal(err)
	}
	w.requireLinks(t, 4, 4)
}

// addWithFaults fails the events from first to last, and requires a working link if the attempt reports success.
func (w *fakeWorld) addWithFaults(t *testing.T, first, last int) {
	t.Helper()
	event := 0
	w.onEvent = func() error {
		if event++; event >= first && event <= last {
			return errLost
		}
		return nil
	}
	err := w.addLink(t.Context(), "a", "b", AddLinkRequest{})
	if w.onEvent = nil; err == nil || first == maxEvents {
		w.requireLinks(t, 4, 4)
	}
}

func TestInterruptedAdd(t *testing.T) {
	for i := range 2 * maxEvents {
		first := 1 + i/2
		last := first + i%2*1000 // one lost message, or a crash
		t.Run(fmt.Sprint(first, "-", last), func(t *testing.T) {
			w := newFakeWorld(t)
			w.addWithFaults(t, first, last)
			w.mustAddLink(t)
			w.addWithFaults(t, first, last) // an interrupted update leaves the link working
			w.requireLinks(t, 4, 4)

			w = newFakeWorld(t)
			w.addWithFaults(t, first, last)
			_, _ = w.clusters["a"][0].Remove(t.Context(), "carts", "", false) // there may be no link
			_, _ = w.clusters["b"][0].Remove(t.Context(), "carts", "", true)
			w.requireLinks(t, 0, 0)
		})
	}
}

// Other commands run at each point of an attempt, through nodes that may not know of it yet.
func TestConcurrentAddsFormNoCycle(t *testing.T) {
	for rivals, limit := range map[string]int{"ba": 4, "ab": 4, "ca bc": 8, "bc ca": 8, "ac": 4} {
		for at := range maxEvents {
			w, event := newFakeWorld(t), 0
			w.onEvent = func() error {
				if event++; event != at {
					return nil
				}
				for pair := range strings.FieldsSeq(rivals) {
					r := AddLinkRequest{From: []string{"https://" + pair[1:]}}
					_, _ = w.clusters[pair[:1]][1].Add(t.Context(), "carts", r, func(AddLinkProgress) error { return nil })
				}
				return nil
			}
			_ = w.addLink(t.Context(), "a", "b", AddLinkRequest{})
			w.onEvent = nil
			if all, working := w.countLinks(t.Context()); working > limit || working == 0 || all != working {
				t.Errorf("%s at event %d: %d links, of which %d work", rivals, at, all, working)
			}
		}
	}
}

func newRecord(s kv.Sibling, n uint8, notes *kv.Notes) kv.Record {
	r := kv.Record{NMax: n, Notes: notes}
	dot := vclock.Dot{Actor: 1, Counter: 1}
	r.Live, r.Clock = []kv.Version{{Dot: dot, Value: s}}, vclock.Clock{{Actor: 1, Counter: 1}}
	return r
}

func TestExistingDataIsChecked(t *testing.T) {
	value := kv.Sibling{Kind: kv.KindValue}
	for _, c := range []struct {
		cluster, want string
		types         bool
		target        kv.NodeID
		before        int // valid records
		record        kv.Record
	}{
		{"a", "must be empty", false, 7, 0, newRecord(kv.Sibling{Kind: kv.KindTombstone}, 3, nil)},
		{"b", "whole key", true, 0, pageRecords, newRecord(value, 3, &kv.Notes{Cut: 1})},
		{"b", "whole key", false, 7, 1, newRecord(kv.Sibling{Kind: kv.KindEnd}, 3, nil)},
		{"b", "add --types", false, 0, 1, newRecord(kv.Sibling{Kind: kv.KindTotal}, 3, nil)},
		{"b", "omit --types", true, 0, 1, newRecord(kv.Sibling{Kind: kv.KindValue, Expires: 1}, 3, nil)},
		{"b", "exclusive", false, 0, 1, newRecord(kv.Sibling{Kind: kv.KindTombstone, Meta: []kv.Meta{{Name: "retry"}}}, 3, nil)},
		{"b", "n=1", false, 0, 1, newRecord(value, 1, nil)},
	} {
		w := newFakeWorld(t)
		n, valid := w.clusters[c.cluster][1], slices.Repeat([]kv.Record{newRecord(value, 3, nil)}, c.before)
		n.records[c.target] = append(slices.Clip(valid), c.record)
		if err := w.addLink(t.Context(), "a", "b", AddLinkRequest{Types: c.types}); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
		w.requireLinks(t, 0, 0)
		n.records[c.target] = valid
		w.mustAddLink(t)
	}
}

func TestJoinerOutwaitsEarlierCuts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFakeWorld(t)
		slow, fast := w.clusters["a"][1], w.clusters["b"][1]
		slow.skew, fast.skew = -time.Minute, 20*time.Second
		cut := kv.Instant(fast.ReadClock().UnixMilli())
		fast.records[0] = []kv.Record{newRecord(kv.Sibling{Kind: kv.KindValue, Stamp: cut}, 3, &kv.Notes{Cut: cut})}
		if err := w.addLink(t.Context(), "a", "b", AddLinkRequest{}); !strings.Contains(fmt.Sprint(err), "1m20s ahead") {
			t.Fatal(err)
		}
		slow.skew = -10 * time.Second
		if w.mustAddLink(t); slow.ReadClock().Before(cut.Time()) {
			t.Error("broken: the cut would hide the joiner's next write")
		}
	})
}

func TestOnlyNewLinksRaiseReapNumbers(t *testing.T) {
	w := newFakeWorld(t)
	w.clusters["a"][1].number, w.clusters["b"][1].reserved = 7, 7
	w.mustAddLink(t)
	w.mustAddLink(t)
	for _, n := range slices.Concat(w.clusters["a"], w.clusters["b"]) {
		if n.number != 8 {
			t.Errorf("broken: a node of %s has the reap number %d", n.cluster, n.number)
		}
	}
}

func TestMigratingBucketsCanBeLinked(t *testing.T) {
	w := newFakeWorld(t)
	change := bucket.Change{DefaultN: 3}
	change.N = 5
	for _, nodes := range w.clusters {
		nodes[0].table, _ = nodes[0].table.Put("carts", change, 1, time.Now())
		if !nodes[0].getEntry("carts").IsMigrating() {
			t.Fatal("the bucket is not migrating")
		}
	}
	records := []kv.Record{newRecord(kv.Sibling{Kind: kv.KindValue}, 2, nil)}
	w.clusters["b"][1].records[0] = records
	if err := w.addLink(t.Context(), "a", "b", AddLinkRequest{}); !strings.Contains(fmt.Sprint(err), "n=2") {
		t.Fatal(err)
	}
	records[0].NMax = 3
	w.mustAddLink(t)
}

func TestChangesBehindTheScanAreNoticed(t *testing.T) {
	record := newRecord(kv.Sibling{Kind: kv.KindValue}, 3, nil)
	for want, change := range map[string]func(*fakeNode){
		"must be empty": func(n *fakeNode) { n.NoteRecord(kv.Key{Bucket: "carts", Name: "late"}, &record) },
		"has started":   func(n *fakeNode) { n.Manager = NewManager(n.cfg) },
	} {
		w := newFakeWorld(t)
		w.onEvent = func() error {
			if n := w.clusters["a"][1]; len(n.listChecks()) > 0 && n.listChecks()[0].cursor.Load().done > 0 {
				change(n)
			}
			return nil
		}
		if err := w.addLink(t.Context(), "a", "b", AddLinkRequest{}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
		w.requireLinks(t, 0, 0)
	}
}

func TestWrongAddressLeavesLinkWorking(t *testing.T) {
	w := newFakeWorld(t)
	w.mustAddLink(t)
	for _, r := range []AddLinkRequest{{Advertise: []string{"https://b"}}, {PeerAdvertise: []string{"https://b", "https://c"}}} {
		if err := w.addLink(t.Context(), "a", "b", r); !strings.Contains(fmt.Sprint(err), "advertise") {
			t.Errorf("%+v: %v", r, err)
		}
		w.requireLinks(t, 4, 4)
	}
}

func TestRemovalWaitsForAllNodes(t *testing.T) {
	w := newFakeWorld(t)
	w.mustAddLink(t)
	a := w.clusters["a"]
	a[1].isDown = true
	if change, err := a[0].Remove(t.Context(), "carts", "", false); err != nil || len(change.Unreached) != 1 {
		t.Fatal(change, err)
	}
	w.requireLinks(t, 2, 0)
	a[1].isDown = false
	if _, err := a[0].finishRemovals(t.Context(), "carts"); err != nil {
		t.Fatal(err)
	}
	w.requireLinks(t, 0, 0)
}

func TestTokenFollowsRotationButNotCopies(t *testing.T) {
	w := newFakeWorld(t)
	w.mustAddLink(t)
	for _, secrets := range []secret.Set{{[]byte("new"), []byte("a")}, {[]byte("new")}} {
		for _, n := range w.clusters["a"] {
			n.secrets = secrets
			if err := n.resealTokens(t.Context(), "carts"); err != nil {
				t.Fatal(err)
			}
			w.requireLinks(t, 4, 4)
		}
	}
	n := w.clusters["a"][0]
	n.secrets = secret.Set{[]byte("staging")}
	if change, err := n.Remove(t.Context(), "carts", "", false); err != nil || change.PeerError == "" {
		t.Fatal(change, err)
	}
	w.requireLinks(t, 2, 0)
}

func FuzzMessages(f *testing.F) {
	f.Add(encodeJSON(stepRequest{Step: stepPrepare, ID: 1}))
	f.Add(encodeJSON(nodeRequest{Step: &stepRequest{Step: stepScan}}))
	f.Fuzz(func(t *testing.T, body []byte) {
		n := newFakeWorld(t).clusters["a"][0]
		_, _ = n.ServeNode(t.Context(), body)
		_, _ = n.ServeSetup(t.Context(), "carts", body)
		_, _ = n.ServeNotice(t.Context(), "carts", 1, body)
	})
}
