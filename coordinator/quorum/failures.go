package quorum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// ShortfallError is the error of a request that too few owners answered well, with the
// names of those who did and who failed. The caller adds how many were needed and
// the message.
func (p Plan) ShortfallError(code kv.Code, t *Tally) *kv.Error {
	acked, hinted := p.ListAcks(t)
	return &kv.Error{Code: code, N: p.N, Acked: acked, Hinted: hinted, Failed: p.listFailures(t, t.Owners()), RetryAfter: time.Second}
}

// ListAcks lists who counted, by name.
func (p Plan) ListAcks(t *Tally) (acked, hinted []string) {
	owners := t.Owners()
	acked = make([]string, 0, len(owners))
	for _, id := range owners {
		switch v, _ := t.VoteOf(id); {
		case v.Yes && v.Fallback == 0:
			acked = append(acked, p.NodeName(id))
		case v.Yes:
			hinted = append(hinted, p.NodeName(v.Fallback)+" for "+p.NodeName(id))
		}
	}
	return acked, hinted
}

// listFailures lists who of the owners failed and why, by name. One that was not waited
// for has not failed.
func (p Plan) listFailures(t *Tally, owners []kv.NodeID) (failed []kv.Failure) {
	for _, id := range owners {
		if v, answered := t.VoteOf(id); answered && !v.Yes {
			failed = append(failed, p.Failure(id, v.Reason))
		}
	}
	return failed
}

func (p Plan) Failure(id kv.NodeID, reason error) kv.Failure {
	return kv.Failure{Node: p.NodeName(id), Reason: Describe(p.WithNodeName(id, reason))}
}

// WithNodeName returns the error of a call to a node with the node's name in place of its id. The transport knows only ids.
// The result keeps only the text of such an error.
func (p Plan) WithNodeName(id kv.NodeID, err error) error {
	if _, ours := errors.AsType[*kv.Error](err); ours || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return errors.New(strings.ReplaceAll(err.Error(), id.String(), p.NodeName(id)))
}

// Describe is the text of an error without the outcome, which is the answer's.
func Describe(err error) string {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return string(e.Code) + ": " + e.Message
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return ErrNoReply.Error()
	}
	return err.Error()
}

// DescribeTally says for people how far the count is and who failed, by zones if it is one
// of zones.
func (p Plan) DescribeTally(t *Tally) string {
	if t.labels == nil {
		return p.describeGroup(t, t.Owners(), t.Need())
	}
	var lacks []string
	for i, g := range t.groups {
		if yes, _ := t.CountIn(g); yes < t.NeededIn(i) {
			lacks = append(lacks, t.labels[i]+p.describeGroup(t, g, t.NeededIn(i)))
		}
	}
	slices.Sort(lacks) // layouts may lack the same
	return strings.Join(slices.Compact(lacks), "; ")
}

func (p Plan) describeGroup(t *Tally, owners []kv.NodeID, need int) string {
	yes, _ := t.CountIn(owners)
	text := fmt.Sprintf("%d of %d needed", yes, need)
	if failed := p.listFailures(t, owners); len(failed) > 0 {
		text += ", missing " + FormatFailures(failed)
	}
	return text
}

func FormatFailures(fs []kv.Failure) string {
	list := make([]string, len(fs))
	for i, f := range fs {
		list[i] = f.Node + " (" + f.Reason + ")"
	}
	return cmp.Or(strings.Join(list, ", "), "none")
}
