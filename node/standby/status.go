package standby

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Point describes a restore point, and the cluster that a promotion makes of it.
type Point struct {
	repository.Position

	AuthRequired bool `json:"auth_required"`
	HasTokens    bool `json:"has_tokens"`
	// Peers lists the primary's links, which the promoted cluster does not have.
	Peers []backup.Peer `json:"links,omitempty"`
}

// State is a node's stage between its first start and its promotion.
type State string

// The states.
const (
	StateLoading     State = "loading" // it has no complete restore point, or is catching up
	StateFollowing   State = "following"
	StatePromoting   State = "promoting"
	StatePromoted    State = "promoted"
	StateOrdinary    State = "ordinary" // it has never been a standby
	StateUnreachable State = "unreachable"
)

// NodeStatus describes one node.
type NodeStatus struct {
	Name  string `json:"name"`
	State State  `json:"state"`
	Point *Point `json:"point,omitempty"`
	// Lag is the age of the point's oldest partition or, without a point, the time since the node started.
	Lag float64 `json:"lag_seconds,omitempty"`
	// A node that is loading has read Loaded of at most Total records.
	Loaded uint64 `json:"loaded_records,omitempty"`
	Total  uint64 `json:"total_records,omitempty"`
	// Target is the time before which a node that is catching up will have every write.
	Target time.Time `json:"target,omitzero"`
	// Problem says why the node does not advance. Warning describes any other fault.
	Problem string `json:"problem,omitempty"`
	Warning string `json:"warning,omitempty"`
}

// Status is the response to GET /standby.
type Status struct {
	Repository string       `json:"repository"`
	IsStandby  bool         `json:"standby"`            // false once the responding node has restarted as a member
	Promoted   *Point       `json:"promoted,omitempty"` // the point on which the nodes have decided
	Nodes      []NodeStatus `json:"nodes"`
	// Unserved says why the promoted cluster cannot serve all of its data. It is empty if it can, and while the node is a standby.
	Unserved string `json:"unserved,omitempty"`
}

// LocalStatus describes this node. It does not block.
func (s *Standby) LocalStatus() NodeStatus { return s.buildReport().Status }

func (s *Standby) buildReport() report {
	st, c := s.readState(), s.cfg.Core
	n := NodeStatus{Name: c.NodeName(c.ID()), State: StateFollowing, Point: st.point, Lag: time.Since(s.started).Seconds()}
	switch {
	case s.loader == nil && st.vote.isFinished():
		select {
		case <-s.cfg.Ready:
			n.State, n.Lag = StatePromoted, 0
		default:
			n.State, n.Lag = StatePromoting, 0
		}
	case s.loader == nil:
		n.State, n.Lag = StateOrdinary, 0
	case st.vote.Point != nil:
		n.State = StatePromoting
	case st.point == nil:
		n.State, n.Loaded, n.Total = StateLoading, s.loaded.Load(), st.total
	case st.isCatchingUp:
		n.State, n.Target = StateLoading, st.target
	}
	var clockProblem error
	if st.point != nil {
		n.Lag, clockProblem = max(0, time.Since(st.point.Oldest).Seconds()), repository.CheckNotFuture(st.point.Ended, time.Now())
	}
	if st.problem != nil {
		n.Problem = st.problem.Error()
	}
	if err := cmp.Or(st.diskProblem, st.settingsProblem, clockProblem); err != nil {
		n.Warning = err.Error()
	}
	return report{
		Status: n, Vote: st.vote, IsBusy: st.isBusy, Settings: s.cfg.Settings, Primary: st.primary, Runs: st.runs, SyncedN: s.listUnsynced(),
		IsSearching: st.searchesDone < s.searchesWanted.Load(), Progress: s.progress.Load(),
		HasOnlyFullN: st.hasOnlyFullN, SmallN: st.smallN,
	}
}

// listUnsynced returns [report.SyncedN].
func (s *Standby) listUnsynced() map[int]int {
	c, syncedN := s.cfg.Core, make(map[int]int)
	if s.loader != nil {
		return syncedN
	}
	for _, p := range c.Tracker().OutOfSyncPartitions() {
		owners := c.Views().Current().Owners(ring.Partition(p), kv.MaxN)
		if missing, _ := c.Tracker().PendingSources(uint16(p), owners); len(missing) > 0 {
			syncedN[p] = slices.Index(owners, missing[0])
		}
	}
	return syncedN
}

// Status describes this node and all members.
func (s *Standby) Status(ctx context.Context) Status {
	all := s.callMembers(ctx, request{})
	if !slices.ContainsFunc(all, func(r report) bool { return r.id == s.cfg.Core.ID() }) {
		all = append(all, s.buildReport())
	}
	out := Status{Repository: s.PromotedFrom(), Promoted: all.findDecision()}
	if s.loader != nil {
		out.Repository, out.IsStandby = s.cfg.Repository.String(), true
	} else {
		c, view := s.cfg.Core, s.cfg.Core.Views().Current()
		out.Unserved = all.describeUnserved(view, all.selectFactors(view, listFactors(c.Buckets(), s.defaultN()), s.defaultN(), nil))
	}
	for _, r := range all {
		out.Nodes = append(out.Nodes, r.Status)
	}
	slices.SortStableFunc(out.Nodes, func(a, b NodeStatus) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

// DescribeProgress returns the node's state, with its restore point or the share that it has loaded.
func (n NodeStatus) DescribeProgress() string {
	switch {
	case n.Point != nil && !n.Target.IsZero():
		return fmt.Sprintf("%s the writes from %s to %s", n.State, n.Point.Oldest.UTC().Format(time.RFC3339), n.Target.UTC().Format(time.RFC3339))
	case n.Point != nil:
		return fmt.Sprintf("%s, with every write before %s (%s ago)", n.State, n.Point.Oldest.UTC().Format(time.RFC3339),
			doctor.FormatDuration(time.Duration(n.Lag*float64(time.Second))))
	case n.Total > 0:
		return fmt.Sprintf("%s, %d of at most %d records", n.State, n.Loaded, n.Total)
	}
	return string(n.State)
}

const (
	// maxLag is also the threshold of the alert.
	maxLag          = 3 * time.Minute
	ordinaryProblem = "is not a standby: if it belongs to this one, start it with an empty directory, --standby and --rejoin-empty"
	// TokensMissing explains a point that requires authentication but has no tokens.
	TokensMissing = "the backup has no access tokens, so only the cluster secret works after a promotion"
)

// Examine returns the findings of starling doctor, most severe first.
func (s Status) Examine() []doctor.Finding {
	var found []doctor.Finding
	add := func(level doctor.Level, text, remedy string) {
		if f := (doctor.Finding{Level: level, Text: text, Remedy: remedy, Row: doctor.Standby}); !slices.Contains(found, f) {
			found = append(found, f)
		}
	}
	if s.Promoted == nil {
		add(doctor.OK, "standby of "+s.Repository, "")
	}
	for _, n := range s.Nodes {
		add(n.examineState(s.Promoted != nil))
		if n.Warning != "" {
			add(doctor.Warn, n.Name+": "+n.Warning, "")
		}
		if p := n.Point; p != nil && len(p.Gaps) > 0 {
			add(doctor.Warn, fmt.Sprintf("the restore point is incomplete in %d of its partitions", len(p.Gaps)),
				"run starling doctor on the primary")
		}
		if p := n.Point; p != nil && p.AuthRequired && !p.HasTokens {
			add(doctor.Warn, TokensMissing, "run starling backup follow and starling backup create with --with-tokens")
		}
	}
	for _, text := range s.ExplainLinks() { // no fault, so it must not make starling doctor fail
		add(doctor.OK, text, "")
	}
	doctor.Sort(found)
	return found
}

// ExplainLinks returns a sentence for each link of the primary, which says what a promotion does to it.
func (s Status) ExplainLinks() (texts []string) {
	format := "bucket %s is linked to %s, and a promotion ends that link: see \"Linked buckets\" in docs/standby.md"
	points := []*Point{s.Promoted}
	if s.Promoted != nil {
		format = "bucket %s was linked to %s, and the promotion has ended that link: see \"Linked buckets\" in docs/standby.md"
	} else {
		for _, n := range s.Nodes {
			points = append(points, n.Point)
		}
	}
	for _, point := range points {
		for _, p := range cmp.Or(point, new(Point)).Peers {
			texts = append(texts, fmt.Sprintf(format, p.Bucket, p.DescribePeer()))
		}
	}
	slices.Sort(texts)
	return slices.Compact(texts)
}

func (n NodeStatus) examineState(isDecided bool) (level doctor.Level, text, remedy string) {
	text = n.Name + " is " + n.DescribeProgress()
	switch {
	case n.State == StateUnreachable:
		return doctor.Fail, text, cmp.Or(n.Problem, "start it")
	case n.State == StateOrdinary && !isDecided:
		return doctor.Fail, n.Name + " " + ordinaryProblem, ""
	case n.Problem != "":
		return doctor.Fail, text, n.Problem
	case n.State == StateLoading, n.State == StatePromoting:
		return doctor.Warn, text, "wait"
	case n.Lag > maxLag.Seconds():
		return doctor.Warn, text, "check that starling backup follow runs on the primary"
	}
	return doctor.OK, text, ""
}
