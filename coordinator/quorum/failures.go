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

// ShortfallError returns the error for a request that too few replicas have served, with the names of those that
// succeeded and failed. The caller adds the required count and the message.
func (p Plan) ShortfallError(code kv.Code, t *Tally) *kv.Error {
	acked, hinted := p.ListAcks(t)
	return &kv.Error{Code: code, N: p.N, Acked: acked, Hinted: hinted, Failed: p.listFailures(t, t.Owners()), RetryAfter: time.Second}
}

// ListAcks returns the names of the replicas that succeeded, and of the fallback nodes that succeeded in place of one.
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

// listFailures returns the name and the reason for each replica in owners that has failed. A replica whose
// reply is still outstanding has not failed.
func (p Plan) listFailures(t *Tally, owners []kv.NodeID) (failed []kv.Failure) {
	for _, id := range owners {
		if v, replied := t.VoteOf(id); replied && !v.Yes {
			failed = append(failed, p.Failure(id, v.Reason))
		}
	}
	return failed
}

// Failure describes why a node has failed, for a client.
func (p Plan) Failure(id kv.NodeID, reason error) kv.Failure {
	return kv.Failure{Node: p.NodeName(id), Reason: Describe(p.WithNodeName(id, reason))}
}

// WithNodeName returns the error of a call to a node with the node's name in place of its id. The transport knows only ids.
// The result keeps only the text of such an error.
func (p Plan) WithNodeName(id kv.NodeID, err error) error {
	if _, isKV := errors.AsType[*kv.Error](err); isKV || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return errors.New(strings.ReplaceAll(err.Error(), id.String(), p.NodeName(id)))
}

// Describe returns the text of an error without its outcome, which only the error of the whole request may state.
func Describe(err error) string {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return string(e.Code) + ": " + e.Message
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return ErrNoReply.Error()
	}
	return err.Error()
}

// DescribeTally describes for a person how many replicas have replied and which have failed. For a count by zones, it
// describes each zone that falls short.
func (p Plan) DescribeTally(t *Tally) string {
	if t.labels == nil {
		return p.describeGroup(t, t.Owners(), t.Need())
	}
	var shortfalls []string
	for i, g := range t.groups {
		if yes, _ := t.CountIn(g); yes < t.NeededIn(i) {
			shortfalls = append(shortfalls, t.labels[i]+p.describeGroup(t, g, t.NeededIn(i)))
		}
	}
	slices.Sort(shortfalls) // several layouts may have the same shortfall
	return strings.Join(slices.Compact(shortfalls), "; ")
}

func (p Plan) describeGroup(t *Tally, owners []kv.NodeID, need int) string {
	yes, _ := t.CountIn(owners)
	text := fmt.Sprintf("%d of %d needed", yes, need)
	if failed := p.listFailures(t, owners); len(failed) > 0 {
		text += ", missing " + FormatFailures(failed)
	}
	return text
}

// FormatFailures returns failures as a list for an error message.
func FormatFailures(fs []kv.Failure) string {
	list := make([]string, len(fs))
	for i, f := range fs {
		list[i] = f.Node + " (" + f.Reason + ")"
	}
	return cmp.Or(strings.Join(list, ", "), "none")
}
