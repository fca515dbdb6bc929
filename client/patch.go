package client

import (
	"context"
	"net/http"
)

const typeMergePatch = "application/merge-patch+json"

// Patched is the result of [Client.Patch].
type Patched struct {
	Written

	// Data is the patched document. If an earlier attempt was applied, it is the current document, or nil if that cannot be read.
	Data []byte
}

// Patch atomically applies a JSON merge patch (RFC 7396) to the document under key, in a linearizable bucket. Each field of the patch
// replaces that of the document, objects are merged, and null removes a field. The key keeps its expiry time and its metadata.
//
// If the key has no value, the error satisfies [IsNotFound], unless w.Create is set.
func (c *Client) Patch(ctx context.Context, key Key, patch []byte, w Write) (Patched, error) {
	if err := w.rejectKeepTTL("patch", key); err != nil {
		return Patched{}, err
	}
	req := c.newWriteRequest("patch", http.MethodPatch, key, w)
	req.body, req.feature = patch, featurePatches
	req.header.set("Content-Type", typeMergePatch)
	res, err := c.do(ctx, req)
	if err != nil {
		return Patched{}, err
	}
	done := Patched{Written: res.parseWritten(req.method)}
	if res.status == http.StatusOK {
		done.Data = res.body
	}
	return done, nil
}
