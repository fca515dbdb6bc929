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

// ShortfallError returns the error for a request that missed its quorum. The error names the replicas that
// succeeded and those that failed. The caller adds the required count and the message.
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

// Failure returns the node's name and the reason why it failed, in the form that is reported to clients.
func (p Plan) Failure(id kv.NodeID, reason error) kv.Failure {
	return kv.Failure{Node: p.NodeName(id), Reason: Describe(p.WithNodeName(id, reason))}
}

// WithNodeName replaces a node's ID with its name in the error of a call to that node, because the transport
// knows only IDs. A rewritten error keeps only the text of the original, and does not wrap it.
func (p Plan) WithNodeName(id kv.NodeID, err error) error {
	if _, isKV := errors.AsType[*kv.Error](err); isKV || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return errors.New(strings.ReplaceAll(err.Error(), id.String(), p.NodeName(id)))
}

// Describe returns the text of one replica's error. It omits the outcome (whether the write was applied),
// because only the error of the whole request can state that.
func Describe(err error) string {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return string(e.Code) + ": " + e.Message
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return ErrNoReply.Error()
	}
	return err.Error()
}

// DescribeTally returns a human-readable summary of how many replicas have replied and which have failed. For
// each_quorum and local_quorum, it describes each zone that has too few replies.
func (p Plan) DescribeTally(t *Tally) string {
	if i := p.findLostFactor(t); i > 0 {
		return fmt.Sprintf("%s; the request also needs a quorum of the replicas for n=%d, which the bucket's keys can have",
			p.describeGroup(t, t.groups[i], t.NeededIn(i)), len(t.groups[i]))
	}
	if t.labels == nil {
		return p.describeGroup(t, t.Owners(), t.Need())
	}
	var shortfalls []string
	for i, g := range t.groups {
		if yes, _ := t.CountIn(g); yes < t.NeededIn(i) {
			shortfalls = append(shortfalls, t.labels[i]+p.describeGroup(t, g, t.NeededIn(i)))
		}
	}
	// Remove duplicates, because the same zone may fall short in several ring layouts.
	slices.Sort(shortfalls)
	return strings.Join(slices.Compact(shortfalls), "; ")
}

// HasLostFactor reports whether the only quorums that t cannot reach are those for other values of n than p.N.
func (p Plan) HasLostFactor(t *Tally) bool { return p.findLostFactor(t) > 0 }

// findLostFactor returns the index of the first replica set that cannot reach its quorum, if that set is for another n than p.N.
// Otherwise, and for per-zone counts, it returns 0.
func (p Plan) findLostFactor(t *Tally) int {
	if p.Factors == 0 || t.labels != nil {
		return 0
	}
	for i, g := range t.groups {
		switch _, no := t.CountIn(g); {
		case len(g)-no >= t.NeededIn(i):
		case i < len(p.View.Active()):
			return 0
		default:
			return i
		}
	}
	return 0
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
