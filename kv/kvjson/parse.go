package kvjson

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// ErrRecord is matched by the errors returned for JSON that does not describe a valid record.
var ErrRecord = errors.New("invalid JSON record")

// Complete turns j, the JSON form of r, into the form that a backup stores, and returns j. It removes the
// state that is private to this replica. Some records cannot be rebuilt from their JSON fields: those with
// counters, expiries, or text that is not valid UTF-8. For these, it adds the binary encoding in j.Encoded.
func (j *Record) Complete(r kv.Record) *Record {
	if !r.Plain() || slices.ContainsFunc(r.Live, func(v kv.Version) bool { return !isText(&v.Value) }) {
		j.Encoded = kv.AppendRecord(nil, r)
	}
	j.Mine = nil
	return j
}

func isText(s *kv.Sibling) bool {
	return utf8.ValidString(s.ContentType) && !slices.ContainsFunc(s.Meta, func(m kv.Meta) bool {
		return !utf8.ValidString(m.Name) || !utf8.ValidString(m.Value)
	})
}

// ParseKey returns the key of the record.
func (j *Record) ParseKey() (kv.Key, error) {
	name, err := url.PathUnescape(j.Key)
	if err != nil {
		return kv.Key{}, fmt.Errorf("%w: %w", ErrRecord, err)
	}
	key := kv.Key{Bucket: j.Bucket, Name: name}
	if j.Kind != "" {
		item, err := url.PathUnescape(j.Item)
		if err != nil {
			return kv.Key{}, fmt.Errorf("%w: %w", ErrRecord, err)
		}
		if key.Kind, err = kv.ParseItemKind(j.Kind); err != nil {
			return kv.Key{}, fmt.Errorf("%w: %w", ErrRecord, err)
		}
		key.Item = item
	}
	if err := key.Validate(); err != nil {
		return kv.Key{}, fmt.Errorf("%w: %w", ErrRecord, err)
	}
	return key, nil
}

// Bytes returns the number of data bytes that follow the JSON record in a backup. The data is the contents of
// the siblings, in order. It consists of values and, for a collection item with a long name, the rest of that
// name (see [kv.StoredName]).
func (j *Record) Bytes() (n uint64) {
	for i := range j.Siblings {
		if kind := j.Siblings[i].Kind; kind == kindNames[kv.KindValue] || kind == kindNames[kv.KindNameTail] {
			n += j.Siblings[i].Length
		}
	}
	return n
}

// Parse rebuilds the record from j and from the concatenated contents of its values. Large values, which are
// stored outside the record, are returned as blobs. The results share storage with values. Parse returns an
// error unless the rebuilt record has the hash stored in j.
func (j *Record) Parse(values []byte) (r kv.Record, blobs []kv.Blob, err error) {
	p := parser{}
	if j.Encoded != nil {
		if r, err = kv.DecodeRecord(j.Encoded); err != nil {
			return kv.Record{}, nil, fmt.Errorf("%w: %w", ErrRecord, err)
		}
	} else {
		r = kv.Record{NMax: j.NMax, IDFloor: p.parseWriteID(j.IDFloor)}
		r.Clock = p.parseDots(j.Clock)
		for i := range j.Siblings {
			r.Live = append(r.Live, p.parseSibling(&j.Siblings[i]))
		}
		for _, id := range j.IDs {
			r.IDs = append(r.IDs, kv.IssuedID{ID: p.parseWriteID(id.ID), Dots: p.parseDots(id.Dots)})
		}
	}
	if p.err != nil {
		return kv.Record{}, nil, fmt.Errorf("%w: %w", ErrRecord, p.err)
	}
	if blobs, err = attachValues(&r, values, j.Encoded == nil); err != nil {
		return kv.Record{}, nil, err
	}
	if r.Hash() != j.Hash {
		return kv.Record{}, nil, fmt.Errorf("%w: the hash does not match the content", ErrRecord)
	}
	return r, blobs, nil
}

// attachValues divides the concatenated bytes in values among the siblings of r, and verifies their
// checksums. It returns the values that are stored outside the record as blobs. If inline is true, it also
// fills in the values that are stored inside r.
func attachValues(r *kv.Record, values []byte, inline bool) (blobs []kv.Blob, err error) {
	for i := range r.Live {
		v := &r.Live[i]
		if !v.Value.Kind.HasClientData() {
			continue
		}
		if v.Value.Length > uint64(len(values)) {
			return nil, fmt.Errorf("%w: the value data is truncated", ErrRecord)
		}
		data := values[:v.Value.Length:v.Value.Length]
		values = values[v.Value.Length:]
		if kv.Checksum(data) != v.Value.Checksum {
			return nil, fmt.Errorf("%w: checksum mismatch for value %v", ErrRecord, v.Dot)
		}
		switch {
		case v.Value.External:
			blobs = append(blobs, kv.Blob{Dot: v.Dot, Data: data})
		case inline:
			v.Value.Inline = data
		}
	}
	if len(values) > 0 {
		return nil, fmt.Errorf("%w: %d extra bytes after the value data", ErrRecord, len(values))
	}
	return blobs, nil
}

// parser parses the fields of a JSON record and remembers the first error.
type parser struct{ err error }

func (p *parser) fail(err error) {
	if p.err == nil {
		p.err = err
	}
}

func (p *parser) parseHex64(s string) uint64 {
	v, err := strconv.ParseUint(s, 16, 64)
	if err != nil || len(s) != 16 {
		p.fail(fmt.Errorf("%q is not a number of sixteen hexadecimal digits", s))
	}
	return v
}

func (p *parser) parseWriteID(s string) kv.WriteID {
	if s == "" {
		return kv.WriteID{}
	}
	id, err := kv.ParseWriteID(s)
	if err != nil {
		p.fail(err)
	}
	return id
}

func (p *parser) parseDot(d Dot) vclock.Dot {
	return vclock.Dot{Actor: vclock.Actor(p.parseHex64(d.Actor)), Counter: d.Counter}
}

func (p *parser) parseDots(all []Dot) []vclock.Dot {
	out := make([]vclock.Dot, len(all))
	for i, d := range all {
		out[i] = p.parseDot(d)
	}
	return out
}

func (p *parser) parseSibling(j *Sibling) kv.Version {
	sum, marked := strings.CutPrefix(j.Checksum, checksumPrefix)
	if !marked {
		p.fail(fmt.Errorf("checksum %q does not begin with %s", j.Checksum, checksumPrefix))
	}
	s := kv.Sibling{
		N: j.N, Stamp: kv.HLC(p.parseHex64(j.Stamp)), WriteID: p.parseWriteID(j.WriteID), ContentType: j.ContentType,
		Length: j.Length, Checksum: p.parseHex64(sum), External: j.External,
	}
	for kind, name := range kindNames {
		if name == j.Kind {
			s.Kind = kind
		}
	}
	if j.Expires != nil {
		s.Expires = j.Expires.UnixMilli()
	}
	for name, value := range j.Meta {
		s.Meta = append(s.Meta, kv.Meta{Name: name, Value: value})
	}
	slices.SortFunc(s.Meta, kv.CompareMeta)
	return kv.Version{Dot: p.parseDot(j.Dot), Value: s}
}
