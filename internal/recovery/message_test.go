package recovery

import (
	"bytes"
	"errors"
	"math"
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

var announcements = []Announcement{
	{From: 1, History: History{Recent: []Position{at(1, 0, 0)}}},
	{From: 2, History: History{Base: at(3, 30, 300)}},
	{From: 3, History: History{Base: at(3, 30, 0), Recent: []Position{at(3, 30, 9), at(4, 40, 0), at(6, math.MaxUint64, 0)}}},
}

var replies = []AnnounceReply{
	{},
	{Stored: true, By: Start{1, 2}},
	{Remembered: at(4, 40, 4), By: Start{math.MaxInt64, 7}},
}

func TestMessagesSurviveTheWire(t *testing.T) {
	for _, a := range announcements {
		if got, err := DecodeAnnouncement(a.Append(nil)); err != nil || !reflect.DeepEqual(got, a) {
			t.Errorf("%v became %v, %v", a, got, err)
		}
	}
	for _, k := range replies {
		if got, err := DecodeAnnounceReply(k.Append(nil)); err != nil || got != k {
			t.Errorf("%v became %v, %v", k, got, err)
		}
	}
}

func manyStarts(n int) (many []Position) {
	for i := range n {
		many = append(many, at(uint64(i+1), 1, 0))
	}
	return many
}

func TestDecodersRefuse(t *testing.T) {
	good := announcements[2].Append(nil)
	for name, b := range map[string][]byte{
		"nothing":                    {},
		"another version":            append([]byte{encodingVersion + 1}, good[1:]...),
		"no sender":                  Announcement{History: History{Recent: []Position{at(1, 1, 0)}}}.Append(nil),
		"the quarantine":             Announcement{From: kv.Quarantine, History: History{Recent: []Position{at(1, 1, 0)}}}.Append(nil),
		"no history":                 Announcement{From: 1}.Append(nil),
		"starts out of order":        Announcement{From: 1, History: History{Recent: []Position{at(2, 2, 0), at(2, 1, 0)}}}.Append(nil),
		"tip before the base":        Announcement{From: 1, History: History{Base: at(5, 1, 1), Recent: []Position{at(5, 2, 0)}}}.Append(nil),
		"a nonce without start":      Announcement{From: 1, History: History{Base: at(0, 1, 0), Recent: []Position{at(5, 2, 0)}}}.Append(nil),
		"a checkpoint without start": Announcement{From: 1, History: History{Base: at(0, 0, 1), Recent: []Position{at(5, 2, 0)}}}.Append(nil),
		"start number too large":     Announcement{From: 1, History: History{Base: at(math.MaxUint64, 0, 0)}}.Append(nil),
		"too many starts":            Announcement{From: 1, History: History{Recent: manyStarts(maxRecent + 1)}}.Append(nil),
		"bytes after the end":        append(bytes.Clone(good), 0),
		"truncated":                  good[:len(good)-1],
	} {
		if a, err := DecodeAnnouncement(b); err == nil {
			t.Errorf("%s: became %v", name, a)
		}
	}
	if k, err := DecodeAnnounceReply(append(replies[1].Append(nil), 0)); !errors.Is(err, wire.ErrTrailing) {
		t.Errorf("bytes after the reply: %v, %v", k, err)
	}
}

func FuzzDecodeAnnouncement(f *testing.F) {
	for _, a := range announcements {
		f.Add(a.Append(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if a, err := DecodeAnnouncement(b); err == nil && !bytes.Equal(a.Append(nil), b) {
			t.Errorf("%x is not what %v is encoded as", b, a)
		}
	})
}

func FuzzDecodeAnnounceReply(f *testing.F) {
	for _, k := range replies {
		f.Add(k.Append(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if k, err := DecodeAnnounceReply(b); err == nil && !bytes.Equal(k.Append(nil), b) {
			t.Errorf("%x is not what %v is encoded as", b, k)
		}
	})
}

// FuzzDecodeMetadata passes the same bytes to the metadata decoders, and checks that each accepted input
// encodes to the same bytes.
func FuzzDecodeMetadata(f *testing.F) {
	for _, a := range announcements {
		f.Add(encodeHistory(a.History))
	}
	f.Add(encodePosition(at(4, 40, 4)))
	f.Add(encodeDataLoss(dataLoss{epoch: 3, cause: CauseRollback, since: time.UnixMilli(1 << 40), pending: true}))
	f.Add(encodeCatchup(catchup{epoch: 3, complete: true}))
	f.Add(encodeCatchup(catchup{epoch: 3, merged: []source{{id: 2, starts: 9, final: true}, {id: 5, starts: 1}}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		same := func(err error, again []byte) {
			t.Helper()
			if err == nil && !bytes.Equal(again, b) {
				t.Errorf("%x is encoded as %x", b, again)
			}
		}
		h, err := decodeHistory(b)
		same(err, encodeHistory(h))
		p, err := decodePosition(b)
		same(err, encodePosition(p))
		fallen, err := decodeDataLoss(b)
		same(err, encodeDataLoss(fallen))
		c, err := decodeCatchup(b)
		same(err, encodeCatchup(c))
	})
}
