package storage

import (
	"bytes"

	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/kv"
)

// assertChange checks a change that is about to replace old. Version vectors are not compared, because garbage
// collection shortens them.
func assertChange(key kv.Key, old kv.Record, c Change) {
	next := c.Record
	if next.Absent() {
		return
	}
	encoded := kv.AppendRecord(nil, next)
	if _, err := kv.DecodeRecord(encoded); err != nil {
		invariant.Failf("%v: the new record is malformed: %v", key, err)
	}
	if len(c.Encoded) > 0 && !bytes.Equal(c.Encoded, encoded) {
		invariant.Failf("%v: the supplied encoding is not that of the new record", key)
	}
	if kv.CompareVersions(next, old) < 0 && !c.MayBeOlder {
		invariant.Failf("%v: an earlier version of epoch %#x replaces version %#x.%d", key, next.HomeNumber(), old.Home.Number, old.Home.Step)
	}
}
