package data

import (
	"context"
	"errors"
	"net/http"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// AtomicSender is the type of [atomicbatch.Sender.Send].
type AtomicSender func(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error)

// serveAtomicBatch runs a batch that succeeds or fails as a whole.
func (s *Service) serveAtomicBatch(c *call, requests []batchRequest, budget *batchBudget) error {
	x, calls := budget.x, make([]call, len(requests))
	x.WriteID = c.writeID
	batch := atomicbatch.Batch{Requests: make([]atomicbatch.Request, len(requests)), WriteID: c.writeID, FirstAttempt: c.firstAttempt}
	for i := range requests {
		var err error
		calls[i] = *c
		if batch.Requests[i], err = s.prepareAtomicRequest(&calls[i], &requests[i]); err != nil {
			return atomicbatch.BlameRequest(err, i)
		}
	}
	s.keepStricterQuorums(c.visitor.Limits(), calls[0].key.Bucket, &c.params.Options)
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	batch.Patches = s.newPatchOptions(c.visitor.Limits())
	batch.Options, x.Attempted = c.params.Options, requests[0].Get == ""
	found, err := s.Atomic(c.ctx, batch)
	if e, ok := errors.AsType[*kv.Error](err); ok && len(e.Requests) > 0 {
		return calls[e.Requests[0]].ifMatch.explainWeakTag(err)
	}
	if err != nil {
		return err
	}
	results := make([]batchResult, len(requests))
	for i := range results {
		results[i].Status = http.StatusNoContent
	}
	for i, got := range found {
		if err := (&batchShare{budget: budget}).Reserve(measureValues(got.Values)); err != nil {
			return err
		}
		s.convertToWallTime(got.Values)
		results[i] = calls[i].batchReadResult(got)
	}
	c.addWriteHeaders(x, nil, nil)
	return budget.respondResults(results)
}

// prepareAtomicRequest is like prepareBatchRequest, and also refuses the fields that an atomic batch would ignore.
func (s *Service) prepareAtomicRequest(c *call, r *batchRequest) (out atomicbatch.Request, err error) {
	if err := s.prepareBatchRequest(c, r); err != nil {
		return out, err
	}
	out = atomicbatch.Request{
		Verb: r.chooseVerb(), Key: c.key, Condition: c.writeCondition(), Create: r.Create,
		Value: r.copyValue(), ContentType: c.contentType, Meta: c.meta, TTL: c.params.ttl,
	}
	replacesAll := r.Overwrite || out.Condition.IfMatch != nil || out.Condition.IfAbsent || s.isLastWriteWins(c.key.Bucket)
	switch {
	case r.Context != "":
		err = httpd.BadRequest(`an atomic batch takes no "context": remove it, and give a write the ETag in "if_match"`)
	case r.WriteID != "":
		err = httpd.BadRequest(`an atomic batch has one write ID: remove "write_id", and send the header ` + schema.HeaderWriteID)
	case r.IsWrite() && r.Patch == "" && !replacesAll:
		err = &kv.Error{
			Code:    kv.CodeContextRequired,
			Message: `a write in an atomic batch replaces all values: send an ETag in "if_match", "if_none_match": "*", or "overwrite": true`,
		}
	}
	return out, err
}

func (r *batchRequest) chooseVerb() atomicbatch.Verb {
	switch {
	case r.Put != "":
		return atomicbatch.Put
	case r.Delete != "":
		return atomicbatch.Delete
	case r.Patch != "":
		return atomicbatch.Patch
	case r.Check != "":
		return atomicbatch.Check
	}
	return atomicbatch.Get
}
