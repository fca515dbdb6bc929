package coordinator

import (
	"bytes"
	"testing"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

func sloppy(s string, w Count) Put { return withOptions(text(s), Options{W: w, Sloppy: true}) }

// A fallback node stores the record separately for the replica that it substitutes for, and a sloppy read
// finds it there.
func TestStandIn(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].set(trouble{refused: true})
		done := owners[0].put(sloppy("v", All))
		w.same("acked", done.Acked, names3(owners[0], owners[2]))
		w.same("hinted", done.Hinted, values(owners[3].name()+" for "+owners[1].name()))
		if len(owners[3].hint(key, owners[1].id).Live) != 1 || !owners[3].holds(key).Absent() {
			t.Error("the hint is not where it belongs")
		}
		for _, o := range owners[:3] {
			o.set(trouble{refused: true})
		}
		got := owners[4].read(Get{Options: Options{R: One, Sloppy: true}})
		w.same("values", texts(got), values("v"))
		w.told(owners[4].refuse(text("w")), kv.CodeQuorumUnreached, kv.NotApplied, "sloppy=true")
	})
}

// An empty reply from a fallback node does not count toward r, because it does not prove that the key is
// absent.
func TestStandInsKnowNothing(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].set(trouble{refused: true})
		owners[2].set(trouble{refused: true})
		two := Options{R: quorum.Exactly(2), Sloppy: true}
		e := owners[0].getError(Get{Options: two})
		w.told(e, kv.CodeQuorumUnreached, "", "1 of 2")
		owners[0].put(withOptions(text("v"), Options{W: One}))
		w.same("values", texts(owners[4].read(Get{Options: two})), values("v"))
	})
}

// If no replica is reachable, a fallback node coordinates a sloppy write.
func TestStandInAssigns(t *testing.T) {
	for _, via := range []int{3, 4} {
		lives(t, 5, func(w *world) {
			owners := w.owners(key)
			for _, o := range owners[:3] {
				o.set(trouble{refused: true})
			}
			big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
			first := owners[via].put(sloppy(big, quorum.Exactly(2)))
			if len(first.Acked) > 0 || len(first.Hinted) != 2 {
				t.Errorf("acked %v, hinted %v", first.Acked, first.Hinted)
			}
			got := owners[via].read(Get{Options: Options{R: One, Sloppy: true}})
			w.same("values", texts(got), values(big))
			p := sloppy("next", quorum.Exactly(2))
			p.Token = got.Token
			owners[via].put(p)
			got = owners[7-via].read(Get{Options: Options{R: quorum.Exactly(2), Sloppy: true}})
			w.same("values", texts(got), values("next"))
			e := owners[via].refuse(sloppy("w", All))
			w.told(e, kv.CodeQuorumUnreached, kv.Unknown, "2 of 3")
			if len(e.Acked) > 0 || len(e.Hinted) != 2 {
				t.Errorf("acked %v, hinted %v", e.Acked, e.Hinted)
			}
		})
	}
}

// A sloppy request replaces both unresponsive replicas and unresponsive fallback nodes.
func TestStandInForSilence(t *testing.T) {
	lives(t, 6, func(w *world) {
		owners := w.owners(key)
		owners[1].set(trouble{silent: true})
		owners[3].set(trouble{silent: true})
		done := owners[0].put(sloppy("v", All))
		w.same("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
		owners[2].set(trouble{silent: true})
		got := owners[0].read(Get{Options: Options{R: All, Sloppy: true}})
		w.same("values", texts(got), values("v"))
	})
}

// A fallback node that fails to store a write is replaced by the next one.
func TestStandInFails(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].set(trouble{refused: true})
		owners[3].set(trouble{commit: errConnLost})
		done := owners[0].put(sloppy("v", All))
		w.same("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
		owners[4].set(trouble{refused: true})
		e := owners[0].refuse(sloppy("w", All))
		w.told(e, kv.CodeQuorumUnreached, kv.Unknown, "2 of 3", owners[1].name())
	})
}

// Fallback nodes substitute only for the first n replicas. An unreachable replica that holds the key only
// because of an earlier, larger n gets no fallback node.
func TestStandInsAreForOwnersThatCount(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].put(withOptions(text("wide"), Options{N: 4, W: All}))
		owners[3].set(trouble{refused: true})
		owners[1].set(trouble{refused: true})
		done := owners[0].put(sloppy("v", All))
		w.same("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
	})
}
