package api

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/schema"
)

func newBriefJSON(h Held) schema.RecordDigest {
	brief := schema.RecordDigest{
		Bucket: h.Key.Bucket, Key: kv.EscapeName(h.Key.Name), Partition: h.Partition, Target: h.Target,
		Hash: h.Record.Hash(), NMax: h.Record.NMax,
	}
	if h.Key.Kind != 0 {
		brief.Kind, brief.Item = h.Key.Kind.String(), kv.EscapeName(h.Key.Item)
	}
	return brief
}

// newHeldJSON is the form of a record with the values that are at hand.
func newHeldJSON(h Held) *kvjson.Record {
	out := kvjson.New(h.Key, h.Partition, h.Record)
	out.Target = h.Target
	for i, v := range h.Record.Live {
		switch {
		case v.Value.External && i < len(h.Values) && h.Values[i] != nil:
			out.Siblings[i].Value = &h.Values[i]
		case v.Value.Kind.HasClientData() && !v.Value.External:
			value := append([]byte{}, v.Value.Inline...)
			out.Siblings[i].Value = &value
		}
	}
	return out
}
