package api

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

type whatIfParams struct {
	period whatif.Period
	self   bool
}

var knownWhatIfParams = []Param[whatIfParams]{
	{Name: paramSelf, Set: func(p *whatIfParams, v string) (err error) { p.self, err = Bool(v); return err }},
	{Name: "period", Set: func(p *whatIfParams, v string) error {
		if p.period = whatif.Period(v); p.period != whatif.LastHour && p.period != whatif.Today {
			return fmt.Errorf("%q: use %s or %s", v, whatif.LastHour, whatif.Today)
		}
		return nil
	}},
}

func parseWhatIf(x *Exchange) (whatIfParams, error) {
	p, err := Query(x.Query, knownWhatIfParams)
	p.period = cmp.Or(p.period, whatif.LastHour)
	return p, err
}

// samples answers with this node's counts, for the node that adds up those of all.
func (s *AdminService) samples(x *Exchange) error {
	p, err := parseWhatIf(x)
	if err == nil {
		x.RespondJSON(fasthttp.StatusOK, s.Overview.WhatIf(p.period))
	}
	return err
}

// whatIfAll answers with the estimate for all buckets together.
func (s *AdminService) whatIfAll(x *Exchange) error {
	out, buckets, err := s.gatherSamples(x)
	if err != nil {
		return err
	}
	out.Report = whatif.Estimate(buckets)
	maps.DeleteFunc(buckets, func(name string, _ *whatif.Counts) bool { return !x.Visitor().Sees(name) })
	out.Busiest = buckets.Busiest()
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// whatIf answers with the estimate for one bucket.
func (s *AdminService) whatIf(x *Exchange) error {
	name, err := Unescape(string(x.Path))
	if err != nil {
		return err
	}
	if err := (kv.Key{Bucket: name, Name: "-"}).Validate(); err != nil { // any name will do
		return BadRequest(err.Error())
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

// gatherSamples adds up the counts of all nodes that answer, or returns this node's if the request asks for them alone.
func (s *AdminService) gatherSamples(x *Exchange) (out schema.WhatIf, all whatif.Buckets, err error) {
	p, err := parseWhatIf(x)
	if err != nil {
		return out, nil, err
	}
	out = schema.WhatIf{Period: p.period, Nodes: []string{s.Inspector.Cluster().Node}, Silent: make(map[string]string)}
	if all = s.Overview.WhatIf(p.period); p.self {
		return out, all, nil
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	told := s.Overview.Ask(ctx, "/samples?period="+string(p.period))
	for _, node := range slices.Sorted(maps.Keys(told)) {
		var more whatif.Buckets
		switch t := told[node]; {
		case strings.HasPrefix(t.Silent, NoRouteMessage):
			out.Silent[node] = "it runs a previous release, which takes no samples"
		case t.Silent != "":
			out.Silent[node] = t.Silent
		case json.Unmarshal(t.Answer, &more) != nil:
			out.Silent[node] = "its answer is not understood"
		default:
			out.Nodes = append(out.Nodes, node)
			for name, counts := range more {
				all.Add(name, counts)
			}
		}
	}
	slices.Sort(out.Nodes)
	return out, all, nil
}
