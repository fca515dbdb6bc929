package datacmd

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"unicode"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

const (
	// barWidth is the number of characters that stand for the time until the response.
	barWidth = 16
	// notableMicroseconds is the smallest difference between two durations that the output points out.
	notableMicroseconds = 20_000
)

// printAttempts prints the timeline of the last attempt, and of the slowest if that took much longer. The others get one
// line each, because retries mostly repeat each other.
func printAttempts(p *base.Page, attempts []AttemptTrace) {
	var last, slowest *client.Trace
	for _, a := range attempts {
		if last = cmp.Or(a.Trace, last); slowest == nil || last.Microseconds > slowest.Microseconds {
			slowest = last
		}
	}
	for i, a := range attempts {
		switch t := a.Trace; {
		case t == nil:
			p.Linef("%s at %s took %s, and has no trace: %s", a.Method, a.Endpoint, formatMillis(a.Microseconds), a.TraceError)
		case t == last || (t == slowest && isMuchLonger(t.Microseconds, last.Microseconds)):
			if i > 0 {
				p.Linef("")
			}
			printTimeline(p, a)
		default:
			p.Linef("%s", formatHeadline(a))
		}
	}
}

func isMuchLonger(micros, than int64) bool { return micros > 2*than+notableMicroseconds }

func formatHeadline(a AttemptTrace) string {
	t := a.Trace
	text := fmt.Sprintf("%s %s at %s", a.Method, kv.Key{Bucket: t.Bucket, Name: string(t.Key)}, t.Node)
	if t.Quorum.N > 0 {
		text += " (" + t.Quorum.String() + ")"
	}
	if a.Method == http.MethodHead {
		text += ", to read the context"
	}
	return fmt.Sprintf("%s: %s in %s", text, cmp.Or(t.Error, "ok"), formatMillis(t.Microseconds))
}

func printTimeline(p *base.Page, a AttemptTrace) {
	t := a.Trace
	p.Linef("%s", formatHeadline(a))
	p.AddRow("START ms", " TOOK ms", "", "NODE", "STEP")
	printEvents(p, t, 0, "")
	if t.Dropped > 0 {
		p.Linef("%d more steps were not recorded.", t.Dropped)
	}
	if zones := formatZones(t); zones != "" {
		p.Linef("Zones: %s.", zones)
	}
	if isMuchLonger(a.Microseconds, t.Microseconds) {
		p.Linef("The client waited %s more: on the network to %s, or before %[2]s read the request.",
			formatMillis(a.Microseconds-t.Microseconds), t.Node)
	}
	p.Linef("%s", formatLongestWait(t))
}

// printEvents adds a row for each event with the given parent. The steps that a call caused on another node follow it, indented.
func printEvents(p *base.Page, t *client.Trace, parent int, indent string) {
	for _, e := range t.Events {
		if e.Parent != parent || e.ID <= parent {
			continue
		}
		took := ""
		if e.Microseconds > 0 {
			took = fmt.Sprintf("%8.2f", float64(e.Microseconds)/1000)
		}
		p.AddRow(fmt.Sprintf("%8.2f", float64(e.StartMicroseconds)/1000), took, drawBar(e, t.Microseconds), e.Node, indent+describeStep(e))
		printEvents(p, t, e.ID, indent+"  ")
	}
}

func describeStep(e client.TraceEvent) string {
	text := e.Text
	switch {
	case e.Error != "":
		text += ": " + e.Error
	case e.Pending:
		text += ": still in progress"
	}
	return strings.Join(strings.FieldsFunc(text, unicode.IsControl), " ")
}

// drawBar places an event on a scale that ends at the response, and marks one that goes beyond it. If the scale included
// late events, one silent replica would shrink the whole request to a dot.
func drawBar(e client.TraceEvent, total int64) string {
	findColumn := func(at int64) int64 { return min(max(at, 0)*barWidth/max(total, 1), barWidth-1) }
	bar := []byte(strings.Repeat(" ", barWidth) + "|")
	switch {
	case e.Late && e.StartMicroseconds >= total:
	case e.Microseconds == 0:
		bar[findColumn(e.StartMicroseconds)] = '*'
	default:
		for i := findColumn(e.StartMicroseconds); i <= findColumn(e.StartMicroseconds+e.Microseconds); i++ {
			bar[i] = '='
		}
	}
	if e.Late {
		bar[barWidth] = '>'
	}
	return "|" + string(bar)
}

// formatZones lists the zones of the nodes and their distances. It returns "" for a cluster without zones.
func formatZones(t *client.Trace) string {
	var nodes []string
	for _, n := range t.Nodes {
		switch {
		case n.Zone == "":
		case n.RoundTripMicroseconds == 0:
			nodes = append(nodes, n.Name+" in "+n.Zone)
		default:
			nodes = append(nodes, fmt.Sprintf("%s in %s (round trip %s)", n.Name, n.Zone, formatMillis(n.RoundTripMicroseconds)))
		}
	}
	slices.Sort(nodes)
	return strings.Join(nodes, ", ")
}

// stagePhrases has the words that precede a node's name, for the stages whose own name does not fit into a sentence.
var stagePhrases = map[string]string{
	"disk":       "the disk of",
	"admission":  "admission at",
	"key_queue":  "other requests on the key at",
	"connection": "connections at",
	"upload":     "the upload to",
	"forward":    "the coordinating replica",
	"home":       "the key's home",
}

func formatLongestWait(t *client.Trace) string {
	w := t.WaitedFor
	if w.Stage == "" {
		return "Waited for no replica, disk or queue."
	}
	subject := cmp.Or(stagePhrases[w.Stage], w.Stage) + " " + w.Node
	if w.Via != "" {
		subject += " via " + w.Via
	}
	return fmt.Sprintf("Waited longest for %s: %s of %s.", subject, formatMillis(w.Microseconds), formatMillis(t.Microseconds))
}

func formatMillis(micros int64) string { return fmt.Sprintf("%.2f ms", float64(micros)/1000) }
