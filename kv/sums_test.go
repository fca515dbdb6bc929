package kv

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

// mergeModel applies all counter and expiry operations to a few replicas of one record. Any state that a
// replica has sent may arrive at any time.
type mergeModel struct {
	replicas []Record
	sessions []uint64
	sent     []Record
	receipts [][]Increment // attempts at each increment, indexed by write id
	minted   uint64
	now      HLC
}

func (f *mergeModel) mint() vclock.Actor {
	f.minted++
	return vclock.Actor(f.minted * 0x9e3779b97f4a7c15)
}

func (f *mergeModel) author(i int) Author {
	f.now += 1 << 15
	return Author{N: uint8(1 + i), Stamp: f.now, Session: f.sessions[i], Mint: f.mint}
}

func amounts() *rapid.Generator[Number] {
	return rapid.Custom(func(t *rapid.T) Number {
		n := Number{Whole: int64(rapid.IntRange(-9, 9).Draw(t, "whole"))}
		if rapid.IntRange(0, 3).Draw(t, "fraction") == 0 {
			n.Fraction = rapid.SampledFrom([]float64{0.1, -0.7, 1e-9}).Draw(t, "of")
		}
		return n
	})
}

// reapRound imitates a round of garbage collection. It makes all replicas equal, discards the messages in
// transit, and combines totals at some of the replicas.
func (f *mergeModel) reapRound(t *rapid.T) {
	all := f.replicas[0]
	for _, r := range f.replicas[1:] {
		all = all.Merge(r)
	}
	var dead []vclock.Actor
	for _, v := range all.Live {
		continued := func(r Record) bool { return r.Mine.Actor == v.Dot.Actor }
		if v.Value.Kind == KindTotal && !slices.ContainsFunc(f.replicas, continued) {
			dead = append(dead, v.Dot.Actor)
		}
	}
	f.sent, f.receipts = nil, nil
	for i, r := range f.replicas {
		r = r.Merge(all)
		if rapid.Bool().Draw(t, "hears of it") {
			r = r.Reaped(Reaping{Totals: dead, Fold: rapid.Bool().Draw(t, "fold the clock")})
		}
		f.replicas[i] = r
		f.sent = append(f.sent, r)
	}
}

func (f *mergeModel) actions(i func(*rapid.T) int) map[string]func(*rapid.T) {
	end := rapid.Int64Range(0, 12)
	return map[string]func(*rapid.T){
		"add": func(t *rapid.T) {
			at := i(t)
			id := rapid.IntRange(0, len(f.receipts)).Draw(t, "write id")
			amount := amounts().Draw(t, "amount")
			next, dot, err := f.replicas[at].Add(amount, f.author(at))
			if err != nil {
				t.Skip(err)
			}
			f.replicas[at] = next
			if id == len(f.receipts) {
				f.receipts = append(f.receipts, nil)
			}
			f.receipts[id] = append(f.receipts[id], Increment{dot, amount})
		},
		"honour": func(t *rapid.T) {
			if len(f.receipts) == 0 {
				t.Skip("no increment")
			}
			var receipt Record
			for _, inc := range rapid.SampledFrom(f.receipts).Draw(t, "write id") {
				receipt = receipt.Receive(inc, f.author(0))
			}
			at := i(t)
			f.replicas[at] = f.replicas[at].Honour(receipt)
		},
		"write": func(t *rapid.T) {
			at := i(t)
			by := f.author(at)
			r := f.replicas[at].Conclude(by.Stamp)
			s := value(rapid.SampledFrom([]string{"7", "-1.5", "text"}).Draw(t, "value"), WriteID{})
			s.Stamp = by.Stamp
			if rapid.Bool().Draw(t, "delete") {
				s = Sibling{Kind: KindTombstone, Stamp: by.Stamp}
			} else if ms := end.Draw(t, "ttl"); ms > 0 {
				s.Expires = by.Stamp.Time().UnixMilli() + ms
			}
			f.replicas[at], _ = r.Put(s, r.Clock, by.Session, by.Mint, time.Time{})
		},
		"expire": func(t *rapid.T) {
			at, ms := i(t), end.Draw(t, "ttl")
			by := f.author(at)
			if ms > 0 {
				ms += by.Stamp.Time().UnixMilli()
			}
			f.replicas[at], _ = f.replicas[at].Expire(ms, by)
		},
		"emptied": func(t *rapid.T) {
			at := i(t)
			f.replicas[at], _ = f.replicas[at].Emptied(f.author(at))
		},
		"time": func(t *rapid.T) { f.now += HLC(rapid.IntRange(0, 12).Draw(t, "ms")) << 16 },
		"restart": func(t *rapid.T) {
			f.minted++
			f.sessions[i(t)] = f.minted
		},
		"send": func(t *rapid.T) { f.sent = append(f.sent, f.replicas[i(t)]) },
		"receive": func(t *rapid.T) {
			at := i(t)
			f.replicas[at] = f.replicas[at].Merge(rapid.SampledFrom(f.sent).Draw(t, "sent"))
		},
		"meet": f.reapRound,
	}
}

// Records with counter totals, notes and expiries obey the same merge laws as plain records, and their
// encoding is equally strict.
func TestCounterMergeLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := &mergeModel{replicas: make([]Record, 3), sessions: make([]uint64, 3), sent: make([]Record, 1)}
		actions := f.actions(func(t *rapid.T) int { return rapid.IntRange(0, 2).Draw(t, "at") })
		actions[""] = func(t *rapid.T) {
			for _, r := range f.replicas {
				checkCodec(t, r)
			}
		}
		t.Repeat(actions)
		state := rapid.SampledFrom(slices.Concat(f.sent, f.replicas))
		a, b, c := state.Draw(t, "a"), state.Draw(t, "b"), state.Draw(t, "c")
		checkLaws(t, a, b, c)
		checkCodec(t, a.Merge(b))
	})
}

func checkCodec(t *rapid.T, r Record) {
	b := AppendLocal(nil, r)
	got, err := DecodeLocal(b)
	if err != nil || !sameRecord(got, r) {
		t.Fatalf("%+v\nwith %+v came back as\n%+v with %+v, %v", r, r.Notes, got, got.Notes, err)
	}
	shared := Canonical(b)
	if is := shared[0] == recordVersion; is != isPlain(&r) {
		t.Fatalf("format %d for %+v", shared[0], r)
	}
	if cut := rapid.IntRange(0, len(shared)-1).Draw(t, "cut"); cut < len(shared) {
		if got, err := DecodeRecord(shared[:cut]); err == nil {
			t.Fatalf("cut to %d of %d bytes it was read as\n%+v", cut, len(shared), got)
		}
	}
}
