package api

import (
	"fmt"
	"io"
	"net/http"
	"net/http/pprof"
	runtimepprof "runtime/pprof"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"
	"github.com/valyala/fasthttp/fasthttpadaptor"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/schema"
)

const typeNDJSON = "application/x-ndjson"

// inspectTimeout bounds what looks at one key.
const inspectTimeout = 10 * time.Second

// replicaParams are those of /replica/{bucket}/{key}.
type replicaParams struct {
	itemParams

	values bool
}

var knownReplicaParams = []Param[replicaParams]{
	{Name: "values", Set: func(p *replicaParams, v string) (err error) { p.values, err = Bool(v); return err }},
	{Name: paramItemKind, Set: func(p *replicaParams, v string) error { p.kind = v; return nil }},
	{Name: paramItem, Set: func(p *replicaParams, v string) error { p.item = v; return nil }},
}

// replica answers with what this node alone holds of a key.
func (s *AdminService) replica(x *Exchange) error {
	key, err := Key(x.Path)
	if err != nil {
		return err
	}
	params, err := Query(x.Query, knownReplicaParams)
	if err == nil {
		key, err = params.of(key)
	}
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	held, err := s.Inspector.Replica(ctx, key, params.values)
	if err != nil {
		return err
	}
	out := schema.Replica{Node: s.Inspector.Cluster().Node, Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Hints: []*kvjson.Record{}}
	for _, h := range held {
		j := newHeldJSON(h)
		switch {
		case h.Quarantined:
			out.Quarantine = j
		case h.Target == "":
			out.Record = j
		default:
			out.Hints = append(out.Hints, j)
		}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// paramPartition names a partition, or several.
const paramPartition = "partition"

// partitionParams are those of /replica.
type partitionParams struct {
	first, last int
	given       bool
	hints       bool
	brief       bool
}

var knownPartitionParams = []Param[partitionParams]{
	{Name: paramPartition, Set: func(p *partitionParams, v string) (err error) {
		p.given = true
		p.first, p.last, err = parsePartitions(v)
		return err
	}},
	{Name: "hints", Set: func(p *partitionParams, v string) (err error) { p.hints, err = Bool(v); return err }},
	{Name: "brief", Set: func(p *partitionParams, v string) (err error) { p.brief, err = Bool(v); return err }},
}

// parsePartitions reads the number of a partition, or those of the first and the
// last of several as 0-63.
func parsePartitions(v string) (first, last int, err error) {
	from, to, several := strings.Cut(v, "-")
	if !several {
		to = from
	}
	first, err = strconv.Atoi(from)
	if err == nil {
		last, err = strconv.Atoi(to)
	}
	if err != nil || last < first {
		return 0, 0, fmt.Errorf("%q: use the number of a partition, or those of the first and the last as 0-63", v)
	}
	return first, last, nil
}

// partition answers with all records of some partitions that this node alone
// holds, partition by partition, one JSON object a line, sent as they are read;
// or with all hints for them, by the node that they are for.
func (s *AdminService) partition(x *Exchange) error {
	p, err := Query(x.Query, knownPartitionParams)
	if err != nil {
		return err
	}
	layout := s.Inspector.Cluster().Layout
	switch {
	case layout == nil:
		return NotReady("this node knows no layout yet, and so no partitions")
	case !p.given || p.last >= len(layout.Partitions):
		return BadRequest(fmt.Sprintf("name a partition: partition=0 to partition=%d", len(layout.Partitions)-1))
	}
	x.RespondStream(fasthttp.StatusOK, typeNDJSON, ChunkedLength, func(w io.Writer) error {
		var line []byte
		return s.Inspector.Partitions(s.Server.BaseContext(), p.first, p.last, p.hints, func(h Held) error {
			if p.brief {
				line = AppendJSON(line[:0], newBriefJSON(h))
			} else {
				line = AppendJSON(line[:0], newHeldJSON(h))
			}
			_, err := w.Write(line)
			return err
		})
	})
	return nil
}

// explainParams are those of /explain/{bucket}/{key}.
type explainParams struct{ n int }

var knownExplainParams = []Param[explainParams]{
	{Name: "n", Set: func(p *explainParams, v string) (err error) { p.n, err = ReplicaCount(v); return err }},
}

// explainKey answers with the preference list of a key, and what each node of
// it holds.
func (s *AdminService) explainKey(x *Exchange) error {
	key, err := Key(x.Path)
	if err != nil {
		return err
	}
	params, err := Query(x.Query, knownExplainParams)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	e, err := s.Inspector.Explain(ctx, key, params.n)
	if err != nil {
		return err
	}
	out := schema.Explanation{
		Node: s.Inspector.Cluster().Node, Bucket: key.Bucket, Key: kv.EscapeName(key.Name), KeyHash: fmt.Sprintf("%016x", key.Hash()),
		Partition: int(e.Partition), N: e.N, Preference: make([]schema.ReplicaState, len(e.Holdings)),
	}
	for i, h := range e.Holdings {
		out.Preference[i] = newHoldingJSON(h)
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

func newHoldingJSON(h coordinator.Holding) schema.ReplicaState {
	out := schema.ReplicaState{Node: h.Name, ID: h.Node, Owner: h.Owner, Alive: h.Alive, Standing: h.Standing, Behind: h.Behind}
	if h.Err != nil {
		out.Error = h.Err.Error()
	}
	if !h.Record.Absent() {
		out.Hash = h.Record.Hash()
	}
	for _, v := range h.Record.Live {
		out.Siblings = append(out.Siblings, schema.SiblingSummary{
			Dot: v.Dot.String(), Kind: kvjson.KindName(v.Value.Kind), N: v.Value.N, Length: v.Value.Length,
			Checksum: formatChecksum(v.Value.Checksum),
		})
	}
	return out
}

// profiles are those of the Go runtime that are more than a name.
var profiles = map[string]http.HandlerFunc{
	"":        pprof.Index,
	"cmdline": pprof.Cmdline,
	"profile": pprof.Profile,
	"symbol":  pprof.Symbol,
	"trace":   pprof.Trace,
}

// profile answers with what the Go runtime tells about the process.
func (s *AdminService) profile(x *Exchange) error {
	name := string(x.Path)
	if show := profiles[name]; show != nil {
		x.RespondWithHandler(show)
		return nil
	}
	if runtimepprof.Lookup(name) == nil {
		return &Error{Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute, Message: "there is no such profile: see /debug/pprof/"}
	}
	x.RespondWithHandler(pprof.Handler(name))
	return nil
}

// metricsPage answers with the metrics of the node, as Prometheus reads them.
func (s *AdminService) metricsPage(x *Exchange) error {
	x.RespondWithHandler(s.Metrics)
	return nil
}

// RespondWithHandler lets a handler of net/http answer. Its context ends with the server.
func (x *Exchange) RespondWithHandler(h http.Handler) {
	base := x.server.base
	var ctx fasthttp.RequestCtx
	ctx.Init2(x.conn, logger{x.server.log}, false)
	x.Header.CopyTo(&ctx.Request.Header)
	fasthttpadaptor.NewFastHTTPHandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r.WithContext(base))
	})(&ctx)
	answer := &ctx.Response
	x.RespondBytes(answer.StatusCode(), string(answer.Header.ContentType()), answer.Body())
	for name, value := range answer.Header.All() {
		if n := string(name); n != fasthttp.HeaderContentType && n != fasthttp.HeaderContentLength {
			x.AddHeaderBytes(n, value)
		}
	}
}

// formatChecksum formats the checksum of a value in the same way as the header X-Starling-Checksum.
func formatChecksum(sum uint64) string { return fmt.Sprintf("xxh64:%016x", sum) }
