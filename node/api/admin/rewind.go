package admin

import (
	"context"
	"fmt"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

var knownRewindParams = []parse.Param[bool]{
	{Name: "writers_stopped", Set: func(stopped *bool, v string) (err error) { *stopped, err = parse.Bool(v); return err }},
}

// rewindKeys applies the steps in the request body concurrently, and responds with their outcomes.
func (s *Service) rewindKeys(x *httpd.Exchange) error {
	writersStopped, err := parse.Query(x.Query, knownRewindParams)
	if err != nil {
		return err
	}
	body, err := x.ReadBody(s.Server.Limits().HeldBytes)
	if err != nil {
		return err
	}
	var steps [][]wholekey.Change
	for rd := wire.NewReader(body); rd.Len() > 0; {
		if steps = append(steps, wholekey.ReadStep(rd)); rd.Err() != nil || len(steps) > schema.MaxRewindSteps {
			return httpd.BadRequest(fmt.Sprintf("the body must hold up to %d encoded steps: use starling backup restore --rewind",
				schema.MaxRewindSteps))
		}
	}
	ctx, cancel := x.WithTimeout(schema.RewindTimeout)
	defer cancel()
	out := schema.RewindResult{Atomic: s.Keys.HasAtomicSteps(), Now: s.Keys.Now(), Steps: make([]schema.RewindStep, len(steps))}
	var all errgroup.Group
	all.SetLimit(copyConcurrency)
	for i, step := range steps {
		all.Go(func() error {
			out.Steps[i] = s.applyStep(ctx, step, writersStopped)
			return nil
		})
	}
	_ = all.Wait() // the goroutines report their errors in out
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// applyStep applies one step. It retries while nodes are busy, or have not yet learned of a recreated bucket.
func (s *Service) applyStep(ctx context.Context, step []wholekey.Change, writersStopped bool) schema.RewindStep {
	for attempt := 1; ; attempt++ {
		outcome, err := s.Keys.Apply(ctx, step, writersStopped)
		if err == nil {
			return schema.RewindStep{Changed: jsontext.Text(outcome.Unexpected)}
		}
		isTransient := wholekey.WasRefused(err, kv.CodeOverloaded) || wholekey.WasRefused(err, kv.CodeNotReady)
		if !isTransient || attempt == copyAttempts || deadline.Sleep(ctx, copyRetryDelay<<attempt) != nil {
			return schema.RewindStep{Error: newFailedKey("", err).Error}
		}
	}
}
