package rebalance

import (
	"encoding/binary"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/ring"
)

// Word is the message by which a node tells another what it knows of the layouts: digests of
// everything, and the parts that the other node lacks. See [Courier].
type Word struct {
	// ViewDigest and ProspectDigest are of all that the teller knows, Active and Proposed
	// the layouts that it holds.
	ViewDigest, ProspectDigest uint64
	Active                     []ring.Hash
	Proposed                   ring.Hash

	View     []byte // as of [ring.View.Append]; empty: none
	Prospect []byte // as of [ring.Prospect.Append]; empty: none
	// Verdict is on the layout that the other holds as a proposal.
	Verdict Verdict

	// Wants asks for what the teller does not know, and for the layouts that it Lacks.
	Wants bool
	Lacks []ring.Hash
	// Ready says that the change under way need not wait for the teller any more.
	Ready bool
}

// Verdict says what became of a proposal, to a node that holds it.
type Verdict struct {
	On      ring.Hash // zero: nothing is said
	Adopted bool      // it is a layout now
	Pauses  uint64    // as of [ring.Prospect]
}

// Reply is the answer to a word: how far the node is, and what it knows.
type Reply struct {
	Status
	Knows Word
}

// Status is what a node says of itself. All of it holds for its present start, and
// the digests are of what it knows durably.
type Status struct {
	View  uint64 // digest of its view
	Ahead uint64 // digest of the view by which it compares, see [ring.View.Ahead]
	Start uint64 // number of its present start
	// Settled says that enough members know of this start, in every active layout.
	Settled bool
	// Synced says that it has merged all that it owns under Ahead from every other
	// owner, since both went by that view.
	Synced bool
	// Wants says that it is no member, and joins as soon as that is possible.
	Wants bool
	// Behind counts the partitions that it has still to merge, of Partitions.
	Behind, Partitions uint64
	// Surplus counts the records that it holds and owns no more, and Owed those that
	// it keeps for others or in quarantine; if it leaves, the surplus is among them.
	Surplus, Owed uint64
	// Bytes is what its data takes on its disk, and Free how much more that takes.
	Bytes, Free uint64
	// Widest is the most replicas that one of its records asks for.
	Widest uint64
	// Progress is what it knows of the change under way.
	Progress Progress
}

// The encodings begin with their version. What a later version adds comes at the end,
// where this one does not look.
const encoding = 1

// maxWordLen bounds each part of a word.
const maxWordLen = 64 << 20

// Append appends the encoding of the word to dst: version, both digests in 8 bytes each,
// the hashes of the active layouts after their count, that of the proposal, both parts, each
// after its length, flags, the hashes that it lacks, and the verdict, its pauses as a varint.
func (w Word) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(append(dst, encoding), w.ViewDigest)
	dst = binary.BigEndian.AppendUint64(dst, w.ProspectDigest)
	dst = append(appendHashes(dst, w.Active), w.Proposed[:]...)
	dst = wire.AppendBytes(wire.AppendBytes(dst, w.View), w.Prospect)
	judges := w.Verdict.On != ring.Hash{}
	dst = appendHashes(append(dst, flagsOf(w.Wants, w.Ready, judges, judges && w.Verdict.Adopted)), w.Lacks)
	if !judges {
		return dst
	}
	return binary.AppendUvarint(append(dst, w.Verdict.On[:]...), w.Verdict.Pauses)
}

// flagsOf returns a byte whose lowest bits are set as the flags are, the first one lowest.
func flagsOf(flags ...bool) (b byte) {
	for bit, set := range flags {
		if set {
			b |= 1 << bit
		}
	}
	return b
}

// Append appends the encoding of the reply to dst: the status after its length, and the
// word.
func (r Reply) Append(dst []byte) []byte {
	return r.Knows.Append(wire.AppendBytes(dst, r.Status.Append(nil)))
}

// DecodeReply reads what [Reply.Append] writes.
func DecodeReply(b []byte) (Reply, error) {
	r := wire.NewReader(b)
	status := r.Bytes(maxWordLen)
	if r.Err() != nil {
		return Reply{}, fmt.Errorf("decode the status of a node: %w", r.Err())
	}
	s, err := DecodeStatus(status)
	if err != nil {
		return Reply{}, err
	}
	w, err := DecodeWord(r.Rest())
	return Reply{s, w}, err
}

// DecodeWord reads what [Word.Append] writes. The parts share b's storage.
func DecodeWord(b []byte) (Word, error) {
	r := wire.NewReader(b)
	version := r.Byte()
	w := Word{ViewDigest: r.Uint64(), ProspectDigest: r.Uint64()}
	w.Active, w.Proposed = readHashes(r), readHash(r)
	w.View, w.Prospect = r.Bytes(maxWordLen), r.Bytes(maxWordLen)
	flags := r.Byte()
	w.Wants, w.Ready, w.Lacks = flags&1 != 0, flags&2 != 0, readHashes(r)
	if flags&4 != 0 {
		w.Verdict = Verdict{On: readHash(r), Adopted: flags&8 != 0, Pauses: r.Uvarint()}
	}
	if version < encoding {
		r.Fail(wire.ErrBadValue)
	}
	if err := r.Err(); err != nil {
		return Word{}, fmt.Errorf("decode what a node says of the layouts: %w", err)
	}
	return w, nil
}

func appendHashes(dst []byte, hashes []ring.Hash) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(hashes)))
	for _, h := range hashes {
		dst = append(dst, h[:]...)
	}
	return dst
}

func readHashes(r *wire.Reader) []ring.Hash {
	hashes := make([]ring.Hash, r.Count(len(ring.Hash{}), ring.MaxActive+1))
	for i := range hashes {
		hashes[i] = readHash(r)
	}
	return hashes
}

func readHash(r *wire.Reader) (h ring.Hash) {
	for i := range h {
		h[i] = r.Byte()
	}
	return h
}

// Append appends the encoding of the status to dst: version, flags, View and Ahead in
// 8 bytes each, the numbers as varints, in their order, and the progress after its length.
func (s Status) Append(dst []byte) []byte {
	dst = append(dst, encoding, flagsOf(s.Settled, s.Synced, s.Wants))
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, s.View), s.Ahead)
	for _, n := range []uint64{s.Start, s.Behind, s.Partitions, s.Surplus, s.Owed, s.Bytes, s.Free, s.Widest} {
		dst = binary.AppendUvarint(dst, n)
	}
	return wire.AppendBytes(dst, s.Progress.append(nil))
}

// DecodeStatus reads what [Status.Append] writes.
func DecodeStatus(b []byte) (Status, error) {
	r := wire.NewReader(b)
	version, flags := r.Byte(), r.Byte()
	s := Status{
		View: r.Uint64(), Ahead: r.Uint64(),
		Settled: flags&1 != 0, Synced: flags&2 != 0, Wants: flags&4 != 0,
	}
	for _, n := range []*uint64{&s.Start, &s.Behind, &s.Partitions, &s.Surplus, &s.Owed, &s.Bytes, &s.Free, &s.Widest} {
		*n = r.Uvarint()
	}
	progress := r.Bytes(maxWordLen)
	if version < encoding {
		r.Fail(wire.ErrBadValue)
	}
	err := r.Err()
	if err == nil {
		s.Progress, err = decodeProgress(progress)
	}
	if err != nil {
		return Status{}, fmt.Errorf("decode the status of a node: %w", err)
	}
	return s, nil
}

// DecodeView reads the view of a word; the zero View if there is none.
func (w Word) DecodeView() (ring.View, error) {
	if len(w.View) == 0 {
		return ring.View{}, nil
	}
	return ring.DecodeView(w.View)
}

// DecodeProspect reads the prospect of a word; the zero Prospect if there is none.
func (w Word) DecodeProspect() (ring.Prospect, error) {
	if len(w.Prospect) == 0 {
		return ring.Prospect{}, nil
	}
	return ring.DecodeProspect(w.Prospect)
}
