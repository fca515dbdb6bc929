package readrepair

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// maxObservers limits the traces in which one repair appears.
const maxObservers = 8

// observers are the traced reads that have requested a repair. Their traces stay open until it has ended.
type observers []*trace.Recorder

func (o observers) addRecorders(recorders []*trace.Recorder) observers {
	for _, rec := range recorders {
		if rec.IsTracing() && len(o) < maxObservers && !slices.Contains(o, rec) {
			rec.Hold()
			o = append(o, rec)
		}
	}
	return o
}

func (o observers) release() {
	for _, rec := range o {
		rec.Release()
	}
}

// beginEvent adds an event to all traces, and returns the function that ends it.
func (o observers) beginEvent(peer, text string) (end func(error)) {
	if len(o) == 0 {
		return func(error) {}
	}
	spans := make([]trace.Span, len(o))
	for i, rec := range o {
		spans[i] = rec.Begin(trace.Event{Kind: trace.KindRepair, Peer: peer, Text: "read repair: " + text})
	}
	return func(err error) {
		for _, s := range spans {
			s.End(err)
		}
	}
}

// beginRepair is beginEvent for the repair of one replica.
func (o observers) beginRepair(p Repair) (end func(error)) {
	if len(o) == 0 {
		return func(error) {}
	}
	target, sources := o[0].NameOf(p.Target), make([]string, len(p.Sources))
	for i, id := range p.Sources {
		sources[i] = o[0].NameOf(id)
	}
	return o.beginEvent(target, "update "+target+" from "+strings.Join(sources, ", "))
}
