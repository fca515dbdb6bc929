package coordinator

import (
	"bytes"
	"testing"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

func sloppyPut(s string, w Count) Put { return withOptions(putOf(s), Options{W: w, Sloppy: true}) }

// A fallback node stores a record under the ID of the unreachable replica, apart from its own data. A sloppy
// read must find that record on the fallback node.
func TestFallbackNode(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{refused: true})
		done := owners[0].mustPut(sloppyPut("v", All))
		w.checkSame("acked", done.Acked, nodeNames(owners[0], owners[2]))
		w.checkSame("hinted", done.Hinted, values(owners[3].name()+" for "+owners[1].name()))
		if len(owners[3].fallbackRecord(key, owners[1].id).Live) != 1 || !owners[3].record(key).Absent() {
			t.Error("the fallback node does not hold the record under the replica's id")
		}
		for _, o := range owners[:3] {
			o.setFault(nodeFault{refused: true})
		}
		got := owners[4].mustGet(Get{Options: Options{R: One, Sloppy: true}})
		w.checkSame("values", valuesOf(got), values("v"))
		w.checkError(owners[4].putError(putOf("w")), kv.CodeQuorumUnreached, kv.NotApplied, "sloppy=true")
	})
}

// An empty reply from a fallback node does not count toward r, because it does not prove that the key is
// absent.
func TestEmptyFallbackDoesNotCount(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		two := Options{R: quorum.Exactly(2), Sloppy: true}
		e := owners[0].getError(Get{Options: two})
		w.checkError(e, kv.CodeQuorumUnreached, "", "1 of 2")
		owners[0].mustPut(withOptions(putOf("v"), Options{W: One}))
		w.checkSame("values", valuesOf(owners[4].mustGet(Get{Options: two})), values("v"))
	})
}

// If no replica is reachable, a fallback node coordinates a sloppy write.
func TestFallbackCoordinates(t *testing.T) {
	for _, via := range []int{3, 4} {
		runWorld(t, 5, func(w *world) {
			owners := w.owners(key)
			for _, o := range owners[:3] {
				o.setFault(nodeFault{refused: true})
			}
			big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
			first := owners[via].mustPut(sloppyPut(big, quorum.Exactly(2)))
			if len(first.Acked) > 0 || len(first.Hinted) != 2 {
				t.Errorf("acked %v, hinted %v", first.Acked, first.Hinted)
			}
			got := owners[via].mustGet(Get{Options: Options{R: One, Sloppy: true}})
			w.checkSame("values", valuesOf(got), values(big))
			p := sloppyPut("next", quorum.Exactly(2))
			p.Token = got.Token
			owners[via].mustPut(p)
			got = owners[7-via].mustGet(Get{Options: Options{R: quorum.Exactly(2), Sloppy: true}})
			w.checkSame("values", valuesOf(got), values("next"))
			e := owners[via].putError(sloppyPut("w", All))
			w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "2 of 3")
			if len(e.Acked) > 0 || len(e.Hinted) != 2 {
				t.Errorf("acked %v, hinted %v", e.Acked, e.Hinted)
			}
		})
	}
}

// A sloppy request uses a fallback node for an unresponsive replica, and the next fallback node if that one
// is unresponsive too.
func TestFallbackForSilentNodes(t *testing.T) {
	runWorld(t, 6, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{silent: true})
		owners[3].setFault(nodeFault{silent: true})
		done := owners[0].mustPut(sloppyPut("v", All))
		w.checkSame("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
		owners[2].setFault(nodeFault{silent: true})
		got := owners[0].mustGet(Get{Options: Options{R: All, Sloppy: true}})
		w.checkSame("values", valuesOf(got), values("v"))
	})
}

// A fallback node that fails to store a write is replaced by the next one.
func TestFallbackFails(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{refused: true})
		owners[3].setFault(nodeFault{commit: errConnLost})
		done := owners[0].mustPut(sloppyPut("v", All))
		w.checkSame("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
		owners[4].setFault(nodeFault{refused: true})
		e := owners[0].putError(sloppyPut("w", All))
		w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "2 of 3", owners[1].name())
	})
}

// Only the first n replicas get a fallback node. Here a key was once written with n=4, so a fourth replica
// holds it too. A later write with n=3 must not use a fallback node for that fourth replica.
func TestFallbackOnlyForFirstN(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("wide"), Options{N: 4, W: All}))
		owners[3].setFault(nodeFault{refused: true})
		owners[1].setFault(nodeFault{refused: true})
		done := owners[0].mustPut(sloppyPut("v", All))
		w.checkSame("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
	})
}
