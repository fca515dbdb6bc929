package coordinator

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

// shortfall is the error of a request that too few owners answered well, with the
// names of those who did and who failed. The caller adds how many were needed and
// the message.
func (p plan) shortfall(code kv.Code, t *Tally) *kv.Error {
	acked, hinted := p.counted(t)
	return &kv.Error{Code: code, N: p.n, Acked: acked, Hinted: hinted, Failed: p.failures(t, t.Owners()), RetryAfter: time.Second}
}

// counted lists who counted, by name.
func (p plan) counted(t *Tally) (acked, hinted []string) {
	owners := t.Owners()
	acked = make([]string, 0, len(owners))
	for _, id := range owners {
		switch v, _ := t.vote(id); {
		case v.yes && v.by == 0:
			acked = append(acked, p.name(id))
		case v.yes:
			hinted = append(hinted, p.name(v.by)+" for "+p.name(id))
		}
	}
	return acked, hinted
}

// failures lists who of the owners failed and why, by name. One that was not waited
// for has not failed.
func (p plan) failures(t *Tally, owners []kv.NodeID) (failed []kv.Failure) {
	for _, id := range owners {
		if v, answered := t.vote(id); answered && !v.yes {
			failed = append(failed, p.failure(id, v.reason))
		}
	}
	return failed
}

func (p plan) failure(id kv.NodeID, reason error) kv.Failure {
	return kv.Failure{Node: p.name(id), Reason: brief(p.withName(id, reason))}
}

// withName returns the error of a call to a node with the node's name in place of its id. The transport knows only ids.
// The result keeps only the text of such an error.
func (p plan) withName(id kv.NodeID, err error) error {
	if _, ours := errors.AsType[*kv.Error](err); ours || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return errors.New(strings.ReplaceAll(err.Error(), id.String(), p.name(id)))
}

// brief is the text of an error without the outcome, which is the answer's.
func brief(err error) string {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return string(e.Code) + ": " + e.Message
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return errSilent.Error()
	}
	return err.Error()
}

// state says for people how far the count is and who failed, by zones if it is one
// of zones.
func (p plan) state(t *Tally) string {
	if t.places == nil {
		return p.stateOf(t, t.Owners(), t.Need())
	}
	var lacks []string
	for i, g := range t.groups {
		if yes, _ := t.count(g); yes < t.needs(i) {
			lacks = append(lacks, t.places[i]+p.stateOf(t, g, t.needs(i)))
		}
	}
	slices.Sort(lacks) // layouts may lack the same
	return strings.Join(slices.Compact(lacks), "; ")
}

func (p plan) stateOf(t *Tally, owners []kv.NodeID, need int) string {
	yes, _ := t.count(owners)
	text := fmt.Sprintf("%d of %d needed", yes, need)
	if failed := p.failures(t, owners); len(failed) > 0 {
		text += ", missing " + names(failed)
	}
	return text
}

func names(fs []kv.Failure) string {
	list := make([]string, len(fs))
	for i, f := range fs {
		list[i] = f.Node + " (" + f.Reason + ")"
	}
	return cmp.Or(strings.Join(list, ", "), "none")
}
