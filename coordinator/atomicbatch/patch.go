package atomicbatch

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// PatchOptions apply to all patches of a batch. They may differ between the attempts with one write ID.
type PatchOptions struct {
	// MaxValue limits a patched document, in bytes. TokenMaxValue is the limit of the client's token, which also counts the document's
	// attributes. Zero means no limit.
	MaxValue, TokenMaxValue int
	// ReturnsDocument requests the patched document, in a batch of one patch.
	ReturnsDocument bool
}

func isPatch(r Request) bool { return r.Verb == Patch }

// checkPatch refuses a patch that no stored document could make valid.
func (r *Request) checkPatch(c *coordinator.Coordinator) error {
	if r.Verb != Patch {
		return nil
	}
	if _, err := parsePatch(r.Value); err != nil {
		return message.BadRequest(`invalid merge patch (%v): send an object such as {"name": "Ann", "phone": null}`, err)
	}
	if c.OldestRelease() < release.V09 {
		return message.BadRequest("a patch needs release 0.9 on all nodes: finish the upgrade, or read the key and PUT it with If-Match")
	}
	return nil
}

// patchRefusal says why a key's data does not allow a patch. Its values are stored in replies, and sent between nodes.
type patchRefusal uint8

const (
	patchAllowed patchRefusal = iota
	patchMissing
	patchSiblings
	patchEncoded
	patchCounter
	patchNotObject
	patchTooLarge
	patchTooLargeForToken
)

var patchErrors = [...]struct {
	code kv.Code
	text string
}{
	patchMissing:  {kv.CodeNotFound, "has no value to patch: PUT a document first, or set the option create"},
	patchSiblings: {kv.CodeTooManySiblings, "has several values (siblings), so it cannot be patched: replace them with one document"},
	patchEncoded:  {kv.CodeWrongKind, "is stored with a Content-Encoding, so it cannot be patched: PUT it without one"},
	patchCounter:  {kv.CodeWrongKind, "is a counter or a number, so it cannot be patched: change it under /counter/"},
	patchNotObject: {
		kv.CodeWrongKind, "is not a valid JSON object with distinct names, so it cannot be patched: replace it with a PUT",
	},
	patchTooLarge:         {kv.CodeTooLarge, "would become too large: split it over several keys, or raise --max-value on the nodes"},
	patchTooLargeForToken: {kv.CodeTooLarge, "would become larger than the derived token allows: remove some of its fields"},
}

func (p patchRefusal) toError(key kv.Key) *kv.Error {
	return &kv.Error{Code: patchErrors[p].code, Outcome: kv.NotApplied, Message: fmt.Sprintf("%v %s", key, patchErrors[p].text)}
}

// applyPatch returns the operation that stores a key's patched document, with the attributes and the expiry of the old one.
func (r *Request) applyPatch(values []coordinator.Value, o PatchOptions) (kv.Op, patchRefusal) {
	old := coordinator.Value{Data: []byte("{}"), Value: kv.Sibling{ContentType: "application/json"}}
	switch {
	case len(values) > 1:
		return kv.Op{}, patchSiblings
	case len(values) == 1:
		old = values[0]
	case !r.Create:
		return kv.Op{}, patchMissing
	}
	if slices.ContainsFunc(old.Value.Meta, func(m kv.Meta) bool { return m.Name == "Content-Encoding" }) {
		return kv.Op{}, patchEncoded
	}
	patch, _ := parsePatch(r.Value) // the sender has checked it
	document, err := mergePatch(old.Data, patch)
	op := kv.Op{Verb: kv.VerbSet, Value: document, ContentType: old.Value.ContentType, Meta: old.Value.Meta, Ends: old.Value.Expires}
	switch {
	case err != nil && isNumber(old.Data):
		return op, patchCounter
	case err != nil:
		return op, patchNotObject
	case o.MaxValue != 0 && len(document) > o.MaxValue:
		return op, patchTooLarge
	case o.TokenMaxValue != 0 && len(document)+access.MeasureAttributes(op.ContentType, op.Meta) > o.TokenMaxValue:
		return op, patchTooLargeForToken
	}
	return op, patchAllowed
}

func isNumber(data []byte) bool {
	_, err := kv.ParseNumber(string(data))
	return err == nil
}

// keepAllExpiries returns op, which replaces a key's value but keeps its expiry, and what restores the expiry of the whole key. A value
// without an expiry must also be exempted from the bucket's default TTL.
func keepAllExpiries(op kv.Op, own kv.Record, state *coordinator.KeyState) []kv.Op {
	if own.End() != 0 || own.Told() != 0 || (op.Ends == 0 && state.TTL != 0) {
		return []kv.Op{op, {Verb: kv.VerbExpire, Ends: own.End()}}
	}
	return []kv.Op{op}
}

// wantedDocument is a patched key whose new value belongs into one of a commit's replies.
type wantedDocument struct {
	reply int
	key   kv.Key
}

// appendDocuments adds the patched documents to the replies, once they are stored and so have their ETags. The stored replies lack them,
// because a log record keeps many of those. The patches have succeeded, so a document that cannot be read is left out.
func (c *commit) appendDocuments(ctx context.Context) {
	for _, w := range c.wanted {
		got, _, err := c.readKey(ctx, w.key, true)
		if err == nil && len(got.Values) == 1 && got.Values[0].Value.Stamp >= c.txn.Options.At && len(got.Values[0].Data) <= maxReadBytes {
			c.replies[w.reply] = appendResult(slices.Clip(c.replies[w.reply]), &got)
		}
	}
}
