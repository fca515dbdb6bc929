package quarantine

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Facts keeps small values durable beside the records of a node, in one order
// with its writes. It is safe for concurrent use.
type Facts interface {
	// Get returns the fact of the given name, nil if there is none.
	Get(name string) ([]byte, error)
	// Update calls fn at most once, alone of all updates, with the fact as it
	// is, and stores what it returns; nil removes the fact. It returns when that
	// is synced. If fn fails, nothing is stored and its error comes back.
	Update(name string, fn func(old []byte) ([]byte, error)) error
	// Scan calls fn with every fact whose name begins with prefix, in the order
	// of names.
	Scan(prefix string, fn func(name string, value []byte) error) error
}

// note is what is known of the records in quarantine of a partition.
type note struct {
	// number is the reap number that the partition had when records were put
	// away, the lowest if that was at several times.
	number uint64
	// since is when the first of them were; zero: unknown.
	since time.Time
}

// factPrefix begins the names of the facts that keep notes: the partition follows
// as four hexadecimal digits.
const factPrefix = "quarantine/"

func factOf(partition uint16) string { return fmt.Sprintf("%s%04x", factPrefix, partition) }

// noteOf returns the note of a partition, and whether there is one.
func noteOf(f Facts, partition uint16) (n note, ok bool, err error) {
	name := factOf(partition)
	b, err := f.Get(name)
	if err != nil || b == nil {
		return n, false, err
	}
	n, err = decodeNote(b)
	return n, true, damaged(name, err)
}

func damaged(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the fact %q is damaged (%w): %s", name, err, kv.KeepDirectory)
}

// partitions returns those that have a note, by ascending number.
func partitions(f Facts) ([]uint16, error) {
	var out []uint16
	err := f.Scan(factPrefix, func(name string, _ []byte) error {
		p, err := strconv.ParseUint(strings.TrimPrefix(name, factPrefix), 16, 16)
		out = append(out, uint16(p))
		return err
	})
	return out, err
}

// encoding is the version of the format of a note: the version, the reap number
// as a varint, and Unix milliseconds in 8 bytes, which are left out where the
// time is not known.
const encoding = 1

func encodeNote(n note) []byte {
	dst := binary.AppendUvarint([]byte{encoding}, n.number)
	if n.since.IsZero() {
		return dst
	}
	return binary.BigEndian.AppendUint64(dst, uint64(n.since.UnixMilli()))
}

func decodeNote(b []byte) (note, error) {
	r := wire.NewReader(b)
	if v := r.Byte(); v != encoding && r.Err() == nil {
		r.Fail(fmt.Errorf("%w: version %d, this node knows %d: start the version that wrote it", wire.ErrBadValue, v, encoding))
	}
	n := note{number: r.Uvarint()}
	if r.Len() > 0 {
		if n.since = time.UnixMilli(int64(r.Uint64())); n.since.IsZero() {
			r.Fail(wire.ErrBadValue)
		}
	}
	return n, r.Close()
}
