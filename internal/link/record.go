package link

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// maxWriteIDAhead is generous, because write IDs come from the clocks of clients.
const maxWriteIDAhead = 24 * time.Hour

// EncodeRecord returns a record as it crosses a link. Each cluster has its own replication factor and pins.
func EncodeRecord(r kv.Record) []byte {
	r.NMax = 1
	return kv.AppendRecord(nil, r.WithoutPins())
}

// DigestRecord returns a hash that is equal for equal records in all clusters.
func DigestRecord(key kv.Key, r kv.Record) uint64 { return kv.Digest(key, EncodeRecord(r)) }

// crossesLinks is false for receipts, because write IDs are valid within one cluster.
func crossesLinks(key kv.Key) bool { return key.Kind != kv.ItemReceipt }

// filter decides which records may cross a link. The sender applies it too, so that one bad record fails no others.
type filter struct {
	bucket string
	types  bool
	now    time.Time // the receiver's clock
}

var errTypes = errors.New("it is a counter or a collection item, but the link was added without --types")

func (f filter) checkKey(key kv.Key) error {
	switch {
	case key.Bucket != f.bucket:
		return fmt.Errorf("it is not in the bucket %s", f.bucket)
	case key.Kind != 0 && !kv.HasNamedItems(key.Kind):
		return fmt.Errorf("a %v never crosses a link", key.Kind)
	case key.Kind != 0 && !f.types:
		return errTypes
	}
	return nil
}

func (f filter) checkRecord(key kv.Key, r kv.Record) error {
	lastID := r.IDFloor
	if len(r.IDs) > 0 {
		lastID = r.IDs[len(r.IDs)-1].ID
	}
	var cut kv.HLC // from before the bucket was linked
	if r.Notes != nil {
		cut = r.Notes.Cut
	}
	switch {
	case r.Absent():
		return errors.New("it is empty")
	case r.Home != nil:
		return errors.New("it belongs to a linearizable bucket")
	case cut != 0 && f.types: // the items that it hides cross the link separately
		return errors.New("its key has expired as a whole")
	case max(r.LatestStamp(), cut).Time().After(f.now.Add(kv.MaxAhead)), lastID.Issued().After(f.now.Add(maxWriteIDAhead)):
		return errors.New("it has a timestamp in the future: check the clocks of both clusters")
	}
	for i := range r.Live {
		s := &r.Live[i].Value
		if err := errors.Join(f.checkKind(key, s), checkContents(s)); err != nil {
			return err
		}
	}
	return f.checkKey(key)
}

func (f filter) checkKind(key kv.Key, s *kv.Sibling) error {
	switch {
	case s.Kind == kv.KindEnd:
		return errors.New("it sets the expiry of a whole key")
	case s.Kind == kv.KindReceipt:
		return errors.New("a receipt never crosses a link")
	case s.Kind == kv.KindNameTail && !key.HasLongName():
		return errors.New("it continues a name that is complete")
	case s.Kind == kv.KindTotal && !f.types:
		return errTypes
	case s.Expires != 0 && f.types:
		return errors.New("it has a TTL, but the link was added with --types")
	}
	return nil
}

var errChecksum = errors.New("a value does not match its length or checksum")

func checkContents(s *kv.Sibling) error {
	switch {
	case s.N > kv.MaxN:
		return fmt.Errorf("it has n=%d", s.N)
	case s.External && (!s.Kind.HasClientData() || s.Length <= kv.InlineLimit || s.Length > maxValueBytes):
		return fmt.Errorf("it has an invalid large value of %d bytes", s.Length)
	case !s.External && s.Kind.HasClientData() && !matchesSibling(s.Inline, s):
		return errChecksum
	}
	return nil
}

func matchesSibling(data []byte, s *kv.Sibling) bool {
	return uint64(len(data)) == s.Length && kv.Checksum(data) == s.Checksum
}

type valueID struct {
	key kv.Key
	dot vclock.Dot
}

func indexValues(values []Value) map[valueID][]byte {
	byID := make(map[valueID][]byte, len(values))
	for _, v := range values {
		byID[valueID{v.Key, v.Dot}] = v.Data
	}
	return byID
}

// checkRequest validates a whole request, and returns its decoded records.
func (f filter) checkRequest(req *Request) ([]kv.Record, error) {
	for _, o := range req.Offers {
		if err := f.checkKey(o.Key); err != nil {
			return nil, describeRecord(o.Key, err)
		}
	}
	for _, v := range req.Values {
		if err := f.checkKey(v.Key); err != nil {
			return nil, describeRecord(v.Key, err)
		}
	}
	records, values := make([]kv.Record, len(req.Parcels)), indexValues(req.Values)
	seen := make(map[kv.Key]bool, len(req.Parcels))
	for i, p := range req.Parcels {
		if seen[p.Key] { // each copy would be forwarded with all values of the key
			return nil, describeRecord(p.Key, errors.New("it appears twice"))
		}
		seen[p.Key] = true
		r, err := kv.DecodeRecord(p.Record)
		if err == nil {
			err = f.checkRecord(p.Key, r)
		}
		if err == nil && slices.ContainsFunc(r.Live, func(v kv.Version) bool {
			data, isAttached := values[valueID{p.Key, v.Dot}]
			return isAttached && !matchesSibling(data, &v.Value)
		}) {
			err = errChecksum
		}
		if err != nil {
			return nil, describeRecord(p.Key, err)
		}
		records[i] = r
	}
	return records, nil
}

func describeRecord(key kv.Key, err error) error { return fmt.Errorf("record %v: %w", key, err) }
