package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Overview provides this node's recent statistics, and a way to query the other nodes for theirs.
type Overview interface {
	// QueryNodes sends a GET request for target to all other nodes concurrently, with the admin role, and
	// returns the replies by node name. It does not wait long for a slow node.
	QueryNodes(ctx context.Context, target string) map[string]NodeReply
	// History returns this node's periodic samples of request and repair activity, starting after the given
	// Unix time in seconds.
	History(after int64) schema.History
	// Diagnose returns the cluster's problems and their remedies, as "starling doctor -o json" prints them.
	// Both maps are keyed by node name. The map repairs holds the repair state of each node that replied, and
	// the map silent says why each other node did not.
	Diagnose(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) any
	// CheckStop decides whether this node may be stopped now. It takes the same arguments as Diagnose.
	CheckStop(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) schema.StopVerdict
	// ListSiblingKeys returns the keys on this node that gained siblings since the node started and still
	// have them.
	ListSiblingKeys() []schema.KeyWithSiblings
	// WhatIf returns a copy of this node's request samples for the period. From these, /whatif estimates the
	// effect of other quorum sizes.
	WhatIf(p whatif.Period) whatif.Buckets
}

// NodeReply is another node's response body, or the reason why there is none.
type NodeReply struct {
	Body     json.RawMessage
	Failure  string
	TimedOut bool // whether the failure is a timeout
}

// selfParams are the query parameters of the routes that report on all nodes, or with self=true only on this
// one.
type selfParams struct {
	self  bool
	after int64
}

const paramSelf = "self"

var knownSelfParams = []parse.Param[selfParams]{
	{Name: paramSelf, Set: func(p *selfParams, v string) (err error) { p.self, err = parse.Bool(v); return err }},
}

// getNodes responds with the state of all nodes, or with self=true only of this one.
func (s *Service) getNodes(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownSelfParams)
	if err != nil {
		return err
	}
	known := s.Inspector.Cluster()
	if p.self {
		x.RespondJSON(fasthttp.StatusOK, s.localState(known))
		return nil
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	out := schema.Nodes{
		Node: known.Node, ID: known.ID, Access: known.Access, Dev: s.DevSocket != "", N: s.Defaults.N, Change: known.Change,
		Nodes: s.gatherStates(ctx, known),
	}
	if known.Layout != nil {
		out.Layout, out.Copies = known.Layout.Version, countCopies(known.Layout.Partitions, out.Nodes, s.Defaults.N)
	}
	known, reports, silent := splitStates(known, out.Nodes)
	out.Findings, out.RoundTrips = s.Overview.Diagnose(known, reports, silent), schema.ListRoundTrips(known.Nodes, reports)
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// gatherStates requests the state of the other nodes, and returns one entry for each of known.Nodes.
func (s *Service) gatherStates(ctx context.Context, known schema.Cluster) []schema.NodeState {
	own, replies := s.localState(known), s.Overview.QueryNodes(ctx, "/nodes?self=true")
	states := make([]schema.NodeState, len(known.Nodes))
	for i, n := range known.Nodes {
		if n.Name == known.Node && n.ID == own.ID {
			states[i] = own
			continue
		}
		states[i] = mergeNodeState(n, replies[n.Name])
	}
	return states
}

// splitStates converts the states of the nodes to the arguments of [Overview.Diagnose].
func splitStates(known schema.Cluster, nodes []schema.NodeState) (schema.Cluster, map[string]schema.RepairState, map[string]string) {
	repairs, silent := make(map[string]schema.RepairState), make(map[string]string)
	known.Nodes = make([]schema.Node, len(nodes))
	for i, n := range nodes {
		known.Nodes[i] = n.Node
		if n.Repairs != nil {
			repairs[n.Name] = *n.Repairs
		} else {
			silent[n.Name] = n.Silent
		}
	}
	return known, repairs, silent
}

func (s *Service) localState(known schema.Cluster) schema.NodeState {
	var own schema.NodeState
	for _, n := range known.Nodes {
		// Several entries may have this name. Only the entry for this process has an AdminAddr.
		if n.Name == known.Node && n.AdminAddr != "" {
			own.Node = n
		}
	}
	for _, c := range s.Inspector.Checks() {
		if c.OK && c.Warning {
			own.Warnings = append(own.Warnings, c.Name+": "+c.Detail)
		}
	}
	repairs := s.Repairs.Repairs()
	own.Repairs = &repairs
	return own
}

// mergeNodeState combines this node's knowledge of another node with that node's reply about itself.
func mergeNodeState(known schema.Node, reply NodeReply) schema.NodeState {
	out := schema.NodeState{Node: known, Silent: reply.Failure}
	if out.Silent != "" {
		out.Late = known.Late || (known.Alive && reply.TimedOut)
		return out
	}
	var self schema.NodeState
	if err := json.Unmarshal(reply.Body, &self); err != nil {
		out.Silent = "its response cannot be decoded: " + err.Error()
		return out
	}
	// The reply comes from a different node: the member was removed, and a new node has taken its name.
	if self.ID != known.ID {
		out.Silent = "a different node responds at its address"
		return out
	}
	known.AdminAddr, known.Version, known.Store, known.Problems = self.AdminAddr, self.Version, self.Store, self.Problems
	self.Node = known
	return self
}

// countCopies returns a histogram of the partitions by their number of up-to-date replicas. Element i, from 0
// to n, counts the partitions in which i of the first n replicas are in sync.
func countCopies(partitions [][]string, nodes []schema.NodeState, n int) []int {
	counts := make([]int, n+1)
	states := make(map[string]*schema.RepairState)
	for i := range nodes {
		if r := nodes[i].Repairs; r != nil && nodes[i].Member && r.Sync.Registered {
			states[nodes[i].Name] = r
		}
	}
	for p, owners := range partitions {
		good := 0
		for _, name := range owners[:min(n, len(owners))] {
			if r := states[name]; r != nil {
				if _, catchingUp := slices.BinarySearch(r.Sync.CatchingUpPartitions, p); !catchingUp {
					good++
				}
			}
		}
		counts[good]++
	}
	return counts
}

// maxSiblingKeys is the largest number of keys in the response to /siblings.
const maxSiblingKeys = 1000

// listSiblingKeys responds with the keys that have siblings, most recently changed first.
func (s *Service) listSiblingKeys(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownSelfParams)
	if err != nil {
		return err
	}
	all := s.Overview.ListSiblingKeys()
	if !p.self {
		ctx, cancel := x.WithTimeout(inspectTimeout)
		defer cancel()
		for _, reply := range s.Overview.QueryNodes(ctx, "/siblings?self=true") {
			var more struct {
				Siblings []schema.KeyWithSiblings `json:"siblings"`
			}
			if reply.Failure == "" && json.Unmarshal(reply.Body, &more) == nil {
				all = append(all, more.Siblings...)
			}
		}
	}
	all = slices.DeleteFunc(all, func(k schema.KeyWithSiblings) bool { return !x.Visitor().CanRead(k.Bucket) })
	x.RespondJSON(fasthttp.StatusOK, map[string][]schema.KeyWithSiblings{"siblings": latestPerKey(all)})
	return nil
}

// latestPerKey removes duplicates from the nodes' lists of keys with siblings, keeping the most recent entry
// for each key. It returns up to maxSiblingKeys entries, newest first.
func latestPerKey(all []schema.KeyWithSiblings) []schema.KeyWithSiblings {
	slices.SortFunc(all, func(a, b schema.KeyWithSiblings) int {
		if c := b.Since.Compare(a.Since); c != 0 {
			return c
		}
		return strings.Compare(a.Bucket+"/"+a.Key, b.Bucket+"/"+b.Key)
	})
	known, out := make(map[[2]string]bool), make([]schema.KeyWithSiblings, 0, min(len(all), maxSiblingKeys))
	for _, k := range all {
		if name := [2]string{k.Bucket, k.Key}; !known[name] && len(out) < maxSiblingKeys {
			known[name] = true
			out = append(out, k)
		}
	}
	return out
}

var knownHistoryParams = append(slices.Clip(knownSelfParams), parse.Param[selfParams]{
	Name: paramAfter, Set: func(p *selfParams, v string) (err error) {
		if p.after, err = strconv.ParseInt(v, 10, 64); err != nil {
			return fmt.Errorf("%q: use the Unix time of the last sample that you have", v)
		}
		return nil
	},
})

// getHistory responds with the request and repair activity of the last hour on all nodes, or with self=true
// only on this node.
func (s *Service) getHistory(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownHistoryParams)
	if err != nil {
		return err
	}
	own := s.Overview.History(p.after)
	if p.self {
		x.RespondJSON(fasthttp.StatusOK, own)
		return nil
	}
	all := map[string]any{s.Inspector.Cluster().Node: own}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	for name, reply := range s.Overview.QueryNodes(ctx, "/history?self=true&after="+strconv.FormatInt(p.after, 10)) {
		if reply.Failure == "" && json.Valid(reply.Body) {
			all[name] = reply.Body
		}
	}
	x.RespondJSON(fasthttp.StatusOK, map[string]any{"nodes": all})
	return nil
}

type whatIfParams struct {
	period whatif.Period
	self   bool
}

var knownWhatIfParams = []parse.Param[whatIfParams]{
	{Name: paramSelf, Set: func(p *whatIfParams, v string) (err error) { p.self, err = parse.Bool(v); return err }},
	{Name: "period", Set: func(p *whatIfParams, v string) error {
		if p.period = whatif.Period(v); p.period != whatif.LastHour && p.period != whatif.Today {
			return fmt.Errorf("%q: use %s or %s", v, whatif.LastHour, whatif.Today)
		}
		return nil
	}},
}

func parseWhatIf(x *httpd.Exchange) (whatIfParams, error) {
	p, err := parse.Query(x.Query, knownWhatIfParams)
	p.period = cmp.Or(p.period, whatif.LastHour)
	return p, err
}

// getSamples responds with this node's sampled request latencies and stale reads. The node that serves
// /whatif collects these from all nodes and sums them.
func (s *Service) getSamples(x *httpd.Exchange) error {
	p, err := parseWhatIf(x)
	if err == nil {
		x.RespondJSON(fasthttp.StatusOK, s.Overview.WhatIf(p.period))
	}
	return err
}

// getWhatIf responds with an estimate of the staleness and latency that other quorum sizes would give, for
// all buckets together.
func (s *Service) getWhatIf(x *httpd.Exchange) error {
	out, buckets, err := s.gatherSamples(x)
	if err != nil {
		return err
	}
	out.Report = whatif.Estimate(buckets)
	maps.DeleteFunc(buckets, func(name string, _ *whatif.Counts) bool { return !x.Visitor().CanRead(name) })
	out.Busiest = buckets.Busiest()
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// getBucketWhatIf responds with an estimate of the staleness and latency that other quorum sizes would give
// in one bucket.
func (s *Service) getBucketWhatIf(x *httpd.Exchange) error {
	name, err := parse.Unescape(string(x.Path))
	if err != nil {
		return err
	}
	// The key's name is a placeholder: only the bucket name is being validated.
	if err := (kv.Key{Bucket: name, Name: "-"}).Validate(); err != nil {
		return httpd.BadRequest(err.Error())
	}
	out, buckets, err := s.gatherSamples(x)
	if err != nil {
		return err
	}
	maps.DeleteFunc(buckets, func(other string, _ *whatif.Counts) bool { return other != name })
	out.Report = whatif.Estimate(buckets)
	out.Bucket = name
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// gatherSamples sums the request samples of all nodes that reply. With self=true it returns only this node's
// samples.
func (s *Service) gatherSamples(x *httpd.Exchange) (out schema.WhatIf, all whatif.Buckets, err error) {
	p, err := parseWhatIf(x)
	if err != nil {
		return out, nil, err
	}
	out = schema.WhatIf{Period: p.period, Nodes: []string{s.Inspector.Cluster().Node}}
	if all = s.Overview.WhatIf(p.period); p.self {
		return out, all, nil
	}
	var reports map[string]whatif.Buckets
	reports, out.Silent = gatherReports[whatif.Buckets](s, x, "/samples?period="+string(p.period))
	for _, node := range slices.Sorted(maps.Keys(reports)) {
		out.Nodes = append(out.Nodes, node)
		for name, counts := range reports[node] {
			all.Add(name, counts)
		}
	}
	slices.Sort(out.Nodes)
	return out, all, nil
}
