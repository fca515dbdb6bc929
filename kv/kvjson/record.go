// Package kvjson converts records to and from JSON. The JSON form serves operators, external checkers, and
// backups, which must be readable without Starling. Parsing verifies the record's hash, so it returns exactly
// the original record or an error.
package kvjson

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Record is the JSON form of a [kv.Record]. Hashes, actors and timestamps are hexadecimal strings, because
// JSON numbers have only 53 bits of precision. Counters are numbers.
type Record struct {
	Bucket string `json:"bucket"`
	Key    string `json:"key"` // key name, percent-encoded as in a URL path
	// Kind and Item identify an item of the key, such as a set member. Item is percent-encoded.
	Kind      string `json:"item_kind,omitempty"`
	Item      string `json:"item,omitempty"`
	Partition int    `json:"partition"`
	Target    string `json:"target,omitempty"`
	// Hash is the xxhash64 of the record's canonical encoding. Two replicas have the same hash exactly when
	// they hold the same record.
	Hash     string     `json:"hash"`
	Clock    []Dot      `json:"clock"`
	Siblings []Sibling  `json:"siblings"`
	NMax     uint8      `json:"n_max"`
	IDs      []IssuedID `json:"ids,omitempty"`
	IDFloor  string     `json:"id_floor,omitempty"`
	Mine     *Mine      `json:"mine,omitempty"` // state that only this replica has, and that is not replicated
	// Encoded is the canonical encoding. It is set only if the other fields cannot reproduce the record. See
	// [Record.Complete].
	Encoded []byte `json:"encoded,omitempty"`
}

// Dot identifies one write by an actor and that actor's counter.
type Dot struct {
	Actor   string `json:"actor"`
	Counter uint64 `json:"counter"`
}

// IssuedID lists the dots that were assigned to the attempts of one write.
type IssuedID struct {
	ID   string `json:"id"`
	Dots []Dot  `json:"dots"`
}

// Mine is the JSON form of [kv.Mine], the part of a record that is private to one replica.
type Mine struct {
	Actor   string `json:"actor"`
	Session string `json:"boot"`
}

// Sibling is the JSON form of a [kv.Sibling]: one version of a key, such as a value or a tombstone.
type Sibling struct {
	Dot         Dot               `json:"dot"`
	Kind        string            `json:"kind"`
	N           uint8             `json:"n"`
	Stamp       string            `json:"stamp"`
	Modified    time.Time         `json:"modified"`
	Expires     *time.Time        `json:"expires,omitempty"`
	WriteID     string            `json:"write_id,omitempty"`
	ContentType string            `json:"content_type,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Length      uint64            `json:"length"`
	Checksum    string            `json:"checksum"`
	External    bool              `json:"external,omitempty"`
	Value       *[]byte           `json:"value,omitempty"` // base64; omitted if the value was not read
}

// New returns the JSON form of r, without the contents of its values.
func New(key kv.Key, partition int, r kv.Record) *Record {
	out := &Record{
		Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Partition: partition,
		Hash: r.Hash(), Clock: newDots(r.Clock), Siblings: make([]Sibling, len(r.Live)),
		NMax: r.NMax, IDFloor: Optional(r.IDFloor),
	}
	if key.Kind != 0 {
		out.Kind, out.Item = key.Kind.String(), kv.EscapeName(key.Item)
	}
	for i := range r.Live {
		out.Siblings[i] = newSibling(&r.Live[i])
	}
	for _, id := range r.IDs {
		out.IDs = append(out.IDs, IssuedID{ID: id.ID.String(), Dots: newDots(id.Dots)})
	}
	if r.Mine.Actor != 0 {
		out.Mine = &Mine{Actor: r.Mine.Actor.String(), Session: formatHex64(r.Mine.Session)}
	}
	return out
}

func newSibling(v *kv.Version) Sibling {
	s := &v.Value
	out := Sibling{
		Dot: newDot(v.Dot), Kind: KindName(s.Kind), N: s.N, Stamp: formatHex64(uint64(s.Stamp)), Modified: s.Stamp.Time().UTC(),
		WriteID: Optional(s.WriteID), ContentType: s.ContentType, Meta: MetaMap(s.Meta),
		Length: s.Length, Checksum: checksumPrefix + formatHex64(s.Checksum), External: s.External,
	}
	if root, ok := kv.RootOf(s); ok {
		out.Meta = map[string]string{s.Meta[0].Name: root.String()}
	}
	if s.Expires != 0 {
		at := time.UnixMilli(s.Expires).UTC()
		out.Expires = &at
	}
	return out
}

const checksumPrefix = "xxh64:"

var kindNames = map[kv.Kind]string{
	kv.KindValue: "value", kv.KindTombstone: "tombstone", kv.KindTotal: "total", kv.KindEnd: "end", kv.KindReceipt: "receipt",
	kv.KindNameTail: "name_tail",
}

// KindName returns the JSON name of a sibling kind, such as "value" or "tombstone".
func KindName(k kv.Kind) string {
	if name, ok := kindNames[k]; ok {
		return name
	}
	return fmt.Sprintf("kind %d", k)
}

func newDot(d vclock.Dot) Dot { return Dot{Actor: d.Actor.String(), Counter: d.Counter} }

func newDots(dots []vclock.Dot) []Dot {
	out := make([]Dot, len(dots))
	for i, d := range dots {
		out[i] = newDot(d)
	}
	return out
}

// Optional returns the text form of a write id, or "" for the zero id.
func Optional(id kv.WriteID) string {
	if id.IsZero() {
		return ""
	}
	return id.String()
}

// MetaMap converts metadata fields to the map that represents them in JSON.
func MetaMap(meta []kv.Meta) map[string]string {
	if len(meta) == 0 {
		return nil
	}
	m := make(map[string]string, len(meta))
	for _, f := range meta {
		m[f.Name] = f.Value
	}
	return m
}

// formatHex64 formats v as sixteen hexadecimal digits.
func formatHex64(v uint64) string {
	var b [16]byte
	hex.Encode(b[:], binary.BigEndian.AppendUint64(make([]byte, 0, 8), v))
	return string(b[:])
}
