package read

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var errConnRefused = errors.New("connection refused")

var key = kv.Key{Bucket: "b", Name: "k"}

var update = flag.Bool("update", false, "rewrite the expected output of the scripts in testdata")

// drawCount returns a generator of values for r: a number up to n, quorum, or all.
func drawCount(n int) *rapid.Generator[quorum.Count] {
	return rapid.OneOf(rapid.Map(rapid.IntRange(1, n), quorum.Exactly), rapid.SampledFrom([]quorum.Count{quorum.Quorum, quorum.All}))
}

// TestReadScripts runs the scripts in testdata/read*.txt, which show how a read reacts to replies in a given
// order. The cluster has five nodes, a to e in order of preference. The first line of a script holds the
// options of the read, and each further line is an event. The output below the dashes repeats each line, with
// the nodes that are called next and the result of the read:
//
//	r=2 n=3
//	a new
//	b fails
//	c old
//	----
//	r=2 n=3  asks a b
//	a new
//	b fails  asks c
//	c old    reached: new behind c
//
// Here node a replies with the new record, and b fails. So the read calls c, which has the old record. The
// last line says that the read reached its quorum, that it returns "new", and that c is stale.
//
//nolint:dupword // the example names node c twice
func TestReadScripts(t *testing.T) {
	coordtest.RunScripts(t, "testdata/read*.txt", *update, runReadScript)
}

// scriptRecords returns the records that a node in a script may hold, by name. The record "new" has replaced
// "old".
func scriptRecords() map[string]kv.Record {
	mint := func() vclock.Actor { return 1 }
	write := func(base kv.Record, value string) kv.Record {
		s := kv.ValueOf([]byte(value))
		s.N, s.Stamp = 3, base.LatestStamp().Next(time.Unix(0, 0))
		next, _ := base.Put(s, base.Clock, 1, mint, time.Time{})
		return next
	}
	old := write(kv.Record{}, "old")
	return map[string]kv.Record{"nothing": {}, "old": old, "new": write(old, "new")}
}

func runReadScript(t *testing.T, script string) string {
	t.Helper()
	lines := strings.Split(script, "\n")
	width := 0
	for _, line := range lines {
		if !strings.HasPrefix(line, "#") {
			width = max(width, len(line))
		}
	}
	var r *quorumRead
	var list []kv.NodeID
	var out strings.Builder
	for _, line := range lines {
		f := strings.Fields(line)
		asked := 0
		switch {
		case f[0] == "#":
			continue
		case r == nil:
			r, list = startRead(t, f)
		default:
			asked = len(r.calls)
			stepRead(t, r, list, f)
		}
		state := r.progress()
		words := []string{fmt.Sprintf("%-*s ", width, line)}
		if len(r.calls) > asked {
			words = append(words, "asks")
		}
		for _, a := range r.calls[asked:] {
			words = append(words, nodeLetter(list, a.node))
			if a.node != a.owner {
				words = append(words, "for", nodeLetter(list, a.owner))
			}
		}
		words = append(words, describeOutcome(r, list, state)...)
		out.WriteString(strings.TrimRight(strings.Join(words, " "), " ") + "\n")
	}
	return out.String()
}

// startRead starts the read that the first line of a script describes. It also returns the five nodes in
// order of preference.
func startRead(t *testing.T, f []string) (*quorumRead, []kv.NodeID) {
	t.Helper()
	q := Request{Key: key}
	n := 3
	for _, field := range f {
		name, value, _ := strings.Cut(field, "=")
		var err error
		switch name {
		case "r":
			q.Need, err = quorum.ParseCount(value)
		case "n":
			_, err = fmt.Sscan(value, &n)
		case "hedge":
			q.Hedge, err = message.ParseHedge(value)
		case "floor":
			q.Floor = scriptRecords()[value].Clock
		case "sloppy":
			q.Sloppy = true
		default:
			t.Fatalf("unknown word in the script: %q", field)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	p, err := quorum.NewPlan(coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(5)...)), key, n)
	if err != nil {
		t.Fatal(err)
	}
	r := new(quorumRead)
	r.start(p, q, p.Owners(n))
	return r, p.Owners(5)
}

func stepRead(t *testing.T, r *quorumRead, list []kv.NodeID, f []string) {
	t.Helper()
	switch f[0] {
	case "late":
		r.handleDelay()
	case "hedge":
		r.callNext()
	case "end":
		r.handleDeadline()
	default:
		id := list[f[0][0]-'a']
		i := slices.IndexFunc(r.calls, func(a fetchCall) bool { return a.node == id })
		if i < 0 {
			t.Fatalf("node %s was not called", f[0])
		}
		a := Reply{From: id, Owner: r.calls[i].owner, FetchReply: message.FetchReply{InSync: true}}
		held, ok := scriptRecords()[f[1]]
		switch {
		case f[1] == "fails":
			a.Err = errConnRefused
		case ok:
			a.Record, a.InSync = held, len(f) == 2 // a script line such as "a new catching up" marks the node as not in sync
		default:
			t.Fatalf("unknown word in the script: %q", f)
		}
		if err := r.handleReply(a); err != nil {
			t.Fatal(err)
		}
	}
}

// describeOutcome returns the words that describe how the read has ended, or nil if it is still waiting.
func describeOutcome(r *quorumRead, list []kv.NodeID, state quorum.Progress) []string {
	var words []string
	switch state {
	case quorum.Pending:
	case quorum.Lost:
		words = append(words, "lost: failed")
		for _, id := range r.Tally.Owners() {
			if v, ok := r.Tally.VoteOf(id); ok && !v.Yes {
				words = append(words, nodeLetter(list, id))
			}
		}
	case quorum.Reached:
		values, _ := r.Merged.Visible(time.Unix(0, 0))
		words = append(words, "reached:", "nothing")
		if len(values) > 0 {
			words[1] = string(values[0].Value.Inline)
		}
		if behind := r.StaleOwners(); len(behind) > 0 {
			words = append(words, "behind")
			for _, id := range behind {
				words = append(words, nodeLetter(list, id))
			}
		}
	}
	return words
}

func nodeLetter(list []kv.NodeID, id kv.NodeID) string {
	return string(rune('a' + slices.Index(list, id)))
}

// In whatever order replies arrive, a read calls no node twice, ends once all called nodes have replied, and
// returns a merge that covers every reply that was counted.
func TestReadTerminates(t *testing.T) {
	held := scriptRecords()
	rapid.Check(t, func(t *rapid.T) {
		v := coordtest.DrawView(t)
		n := rapid.IntRange(1, 5).Draw(t, "n")
		p, err := quorum.NewPlan(v, key, n)
		if err != nil {
			t.Fatal(err)
		}
		q := Request{
			Key: key, Need: drawCount(n).Draw(t, "r"), Sloppy: rapid.Bool().Draw(t, "sloppy"), AwaitAll: rapid.Bool().Draw(t, "await all"),
			Hedge: rapid.SampledFrom([]message.Hedge{message.HedgeAuto, message.HedgeOff, message.HedgeAll}).Draw(t, "hedge"),
			Floor: held[rapid.SampledFrom([]string{"nothing", "old", "new"}).Draw(t, "floor")].Clock,
		}
		r := new(quorumRead)
		r.start(p, q, slices.DeleteFunc(p.Owners(n), p.IsMarkedDown))
		state := r.progress()
		for replied := 0; state == quorum.Pending; state = r.progress() {
			if replied == len(r.calls) {
				t.Fatalf("after %d replies the read is pending, but has no outstanding call", replied)
			}
			switch rapid.IntRange(0, 9).Draw(t, "event") {
			case 0:
				r.handleDelay()
				continue
			case 1:
				r.callNext()
				continue
			}
			a := r.calls[replied]
			replied++
			got := Reply{From: a.node, Owner: a.owner, FetchReply: message.FetchReply{InSync: rapid.IntRange(0, 4).Draw(t, "in sync") > 0}}
			if rapid.IntRange(0, 3).Draw(t, "fails") == 0 {
				got.Err = errConnRefused
			} else {
				got.Record = held[rapid.SampledFrom([]string{"nothing", "old", "new"}).Draw(t, "held")]
			}
			if err := r.handleReply(got); err != nil {
				t.Fatal(err)
			}
		}
		asked := make([]kv.NodeID, len(r.calls))
		for i, a := range r.calls {
			asked[i] = a.node
		}
		if !coordtest.Distinct(asked) {
			t.Fatalf("%v: a node was called twice", asked)
		}
		if (state == quorum.Reached) != (r.Tally.Progress() == quorum.Reached) {
			t.Fatalf("the read ended in state %v, which contradicts its tally (reached: %v)", state, r.Tally.Progress() == quorum.Reached)
		}
		for _, a := range r.Replies {
			if v, _ := r.Tally.VoteOf(a.Owner); v.Yes && !r.Merged.Covers(a.Record) {
				t.Fatalf("the merge does not cover the record of %v", a.From)
			}
		}
	})
}
