package admin

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	rewindAttempts   = 5
	rewindRetryDelay = 250 * time.Millisecond
)

type rewindParams struct {
	writersStopped            bool
	startJournal, stopJournal uint32
	bucket, prefix            string // the keys that a new journal covers
}

var knownRewindParams = []parse.Param[rewindParams]{
	{Name: "writers_stopped", Set: func(p *rewindParams, v string) (err error) { p.writersStopped, err = parse.Bool(v); return err }},
	{Name: "start_journal", Set: func(p *rewindParams, v string) error { return parseJournalID(v, &p.startJournal) }},
	{Name: "stop_journal", Set: func(p *rewindParams, v string) error { return parseJournalID(v, &p.stopJournal) }},
	{Name: "bucket", Set: func(p *rewindParams, v string) error { p.bucket = strings.Clone(v); return nil }},
	{Name: "prefix", Set: func(p *rewindParams, v string) error { p.prefix = strings.Clone(v); return nil }},
}

func parseJournalID(text string, id *uint32) error {
	n, err := strconv.ParseUint(text, 10, 32)
	if *id = uint32(n); err != nil || n == 0 {
		return errors.New("use a positive number of up to 32 bits")
	}
	return nil
}

// rewindKeys applies the steps in the request body concurrently, and responds with their outcomes.
func (s *Service) rewindKeys(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownRewindParams)
	if err != nil {
		return err
	}
	body, err := x.ReadBody(backup.MaxRestoreBytes)
	if err != nil {
		return err
	}
	var steps []wholekey.Step
	for rd := wire.NewReader(body); rd.Len() > 0; {
		if steps = append(steps, wholekey.ReadStep(rd)); rd.Err() != nil || len(steps) > schema.MaxRewindSteps {
			return httpd.BadRequest(fmt.Sprintf("the body must hold up to %d encoded steps: use starling backup restore --rewind",
				schema.MaxRewindSteps))
		}
	}
	ctx, cancel := x.WithTimeout(schema.RewindTimeout)
	defer cancel()
	if p.startJournal != 0 {
		s.Keys.Store.StartJournal(ctx, p.startJournal, p.bucket, p.prefix)
	}
	if p.stopJournal != 0 {
		s.Keys.Store.StopJournal(p.stopJournal)
	}
	out := schema.RewindResult{Atomic: true, Now: s.Keys.Now(), Steps: make([]schema.RewindStep, len(steps))}
	// After a write with an unknown outcome, a retry could not tell its changes from those of a client.
	page := wholekey.Page{Writes: make([]wholekey.Write, len(steps)), ReadsItemValues: true, RetriesOnlyRefusals: true}
	for i, step := range steps {
		page.Writes[i] = wholekey.Write{Key: step.Changes[0].Key, Load: step.EstimateLoad()}
		page.Writes[i].Apply = func(ctx context.Context, _ wholekey.Target) (bool, error) {
			return true, s.applyStep(ctx, step, p.writersStopped, &out.Steps[i])
		}
	}
	s.Keys.WritePage(ctx, page)
	for i, w := range page.Writes {
		if w.Err != nil {
			out.Steps[i].Error = schema.NewFailedKey("", w.Err).Error
		}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// applyStep applies one step, and adds its outcome to out. It retries while nodes have not yet learned of a recreated bucket.
func (s *Service) applyStep(ctx context.Context, step wholekey.Step, writersStopped bool, out *schema.RewindStep) error {
	for attempt := 1; ; attempt++ {
		outcome, err := s.Keys.Apply(ctx, step, writersStopped)
		for _, name := range outcome.Discarded { // a step that is not atomic can fail after some of its writes
			out.Discarded = append(out.Discarded, jsontext.Text(name))
		}
		if err == nil {
			out.Changed, out.LacksJournal = jsontext.Text(outcome.Unexpected), outcome.LacksJournal
		}
		if !wholekey.WasRefused(err, kv.CodeNotReady) || attempt == rewindAttempts || deadline.Sleep(ctx, rewindRetryDelay<<attempt) != nil {
			return err
		}
	}
}
