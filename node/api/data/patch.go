package data

import (
	"mime"
	"slices"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

const typeMergePatch = "application/merge-patch+json"

var patchParams = append(
	slices.DeleteFunc(slices.Clone(commonParams), func(p parse.Param[keyParams]) bool { return p.Name == "sloppy" }),
	parse.Param[keyParams]{Name: "create", Set: func(p *keyParams, v string) (err error) { p.create, err = parse.Bool(v); return err }},
)

// patchKey handles PATCH /kv/{bucket}/{key}, as an atomic batch of one request.
func (s *Service) patchKey(x *httpd.Exchange) error {
	c, err := s.newCall(x, patchParams)
	if err != nil {
		return err
	}
	if err := c.checkPatchHeaders(); err != nil {
		return err
	}
	patch, err := s.readValueBody(x, &c)
	if err != nil {
		return err
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	batch := atomicbatch.Batch{
		Options: c.params.Options, WriteID: c.writeID, FirstAttempt: c.firstAttempt, Patches: s.newPatchOptions(x.Visitor().Limits()),
		Requests: []atomicbatch.Request{
			{Verb: atomicbatch.Patch, Key: c.key, Condition: c.writeCondition(), Value: patch, Create: c.params.create},
		},
	}
	batch.Patches.ReturnsDocument, x.Attempted = true, true
	found, err := s.Atomic(c.ctx, batch)
	if err != nil {
		return c.ifMatch.explainWeakTag(err)
	}
	s.respondPatched(x, &c, found)
	return nil
}

func (s *Service) newPatchOptions(limits access.Limits) atomicbatch.PatchOptions {
	return atomicbatch.PatchOptions{MaxValue: s.Server.Limits().ValueBytes, TokenMaxValue: int(limits.MaxValue)}
}

func (c *call) checkPatchHeaders() error {
	switch mediaType, _, _ := mime.ParseMediaType(c.contentType); {
	case c.hasContext:
		return httpd.BadRequest("a patch applies to the current value: remove " + schema.HeaderContext + ", or send an ETag in If-Match")
	case len(c.meta) > 0:
		return httpd.BadRequest("a patch keeps the value's metadata, and cannot be encoded: remove the metadata and Content-Encoding")
	case c.contentType == "", mediaType == typeMergePatch, mediaType == "application/json":
	case mediaType == "application/x-www-form-urlencoded": // curl's default
	default:
		return httpd.BadRequest("only JSON merge patches (RFC 7396) are supported: send Content-Type: " + typeMergePatch)
	}
	return nil
}

// respondPatched responds to a successful patch with the key's document. The reply to a retry has none, so the key is read again. The
// patch must not seem to have failed, so the response is 204 if that read fails.
func (s *Service) respondPatched(x *httpd.Exchange, c *call, found []coordinator.GetResult) {
	var got coordinator.GetResult
	var err error
	if len(found) == 1 {
		got = found[0]
		got.Values[0].Value.Checksum = kv.Checksum(got.Values[0].Data)
	} else {
		got, err = s.readValues(x, c)
	}
	if err == nil && len(got.Values) == 1 && x.Reserve(valueBytes(got)) == nil {
		s.convertToWallTime(got.Values)
		c.ifNoneMatch = etags{} // the condition was the write's
		s.respondRead(x, c, got, false)
	} else {
		x.SetStatus(fasthttp.StatusNoContent)
	}
	c.addWriteHeaders(x, nil, nil)
}
