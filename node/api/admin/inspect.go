package admin

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Inspector shows what this node is, knows and holds, for people and checkers.
// It coordinates and repairs nothing. Its methods may be called concurrently.
type Inspector interface {
	// Cluster returns what this node knows of its cluster.
	Cluster() schema.Cluster
	// Checks returns what must hold before this node should be sent requests.
	Checks() []schema.Check
	// Secrets returns what this node says of the secrets that it knows.
	Secrets() schema.Secrets
	// Replica returns all records that this node holds of a key: as an owner, as
	// a leftover, as hints, in quarantine. With values, external values are read
	// too.
	Replica(ctx context.Context, key kv.Key, values bool) ([]Held, error)
	// Partitions calls fn with every record that this node holds of the
	// partitions from first to last, in the order of their numbers, or with every
	// hint for them, until fn fails; that error is returned. What fn is given is
	// valid until it returns.
	Partitions(ctx context.Context, first, last int, hints bool, fn func(Held) error) error
	// Explain asks every node of a key's preference list what it holds; n is the
	// number of owners asked about, 0 for the default.
	Explain(ctx context.Context, key kv.Key, n int) (coordinator.Explanation, error)
}

// Held is a record that a node holds.
type Held struct {
	Key       kv.Key
	Partition int
	// Target is the node for which the record is kept as a hint; empty for a
	// record of this node's own.
	Target string
	// Quarantined says that the record is in quarantine. It has no target then.
	Quarantined bool
	Record      kv.Record
	// Values are the bytes of the external siblings among Record.Live, at their
	// places; nil, or nil in places, where they were not read.
	Values [][]byte
}

const typeNDJSON = "application/x-ndjson"

// inspectTimeout bounds what looks at one key.
const inspectTimeout = 10 * time.Second

// replicaParams are those of /replica/{bucket}/{key}.
type replicaParams struct {
	itemParams

	values bool
}

var knownReplicaParams = []parse.Param[replicaParams]{
	{Name: "values", Set: func(p *replicaParams, v string) (err error) { p.values, err = parse.Bool(v); return err }},
	{Name: paramItemKind, Set: func(p *replicaParams, v string) error { p.kind = v; return nil }},
	{Name: paramItem, Set: func(p *replicaParams, v string) error { p.item = v; return nil }},
}

// getReplica answers with what this node alone holds of a key.
func (s *Service) getReplica(x *httpd.Exchange) error {
	key, err := parse.Key(x.Path)
	if err != nil {
		return err
	}
	params, err := parse.Query(x.Query, knownReplicaParams)
	if err == nil {
		key, err = params.recordKey(key)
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
		j := newRecordJSON(h)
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

var knownPartitionParams = []parse.Param[partitionParams]{
	{Name: paramPartition, Set: func(p *partitionParams, v string) (err error) {
		p.given = true
		p.first, p.last, err = parsePartitions(v)
		return err
	}},
	{Name: "hints", Set: func(p *partitionParams, v string) (err error) { p.hints, err = parse.Bool(v); return err }},
	{Name: "brief", Set: func(p *partitionParams, v string) (err error) { p.brief, err = parse.Bool(v); return err }},
}

// parsePartitions reads the number of a partition, or those of the first and the
// last of several as 0-63.
func parsePartitions(v string) (first, last int, err error) {
	from, to, isRange := strings.Cut(v, "-")
	if !isRange {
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

// dumpPartitions answers with all records of some partitions that this node alone
// holds, partition by partition, one JSON object a line, sent as they are read;
// or with all hints for them, by the node that they are for.
func (s *Service) dumpPartitions(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownPartitionParams)
	if err != nil {
		return err
	}
	layout := s.Inspector.Cluster().Layout
	switch {
	case layout == nil:
		return httpd.NotReady("this node knows no layout yet, and so no partitions")
	case !p.given || p.last >= len(layout.Partitions):
		return httpd.BadRequest(fmt.Sprintf("name a partition: partition=0 to partition=%d", len(layout.Partitions)-1))
	}
	x.RespondStream(fasthttp.StatusOK, typeNDJSON, httpd.ChunkedLength, func(w io.Writer) error {
		var line []byte
		return s.Inspector.Partitions(s.Server.BaseContext(), p.first, p.last, p.hints, func(h Held) error {
			if p.brief {
				line = httpd.AppendJSON(line[:0], newRecordDigest(h))
			} else {
				line = httpd.AppendJSON(line[:0], newRecordJSON(h))
			}
			_, err := w.Write(line)
			return err
		})
	})
	return nil
}

// explainParams are those of /explain/{bucket}/{key}.
type explainParams struct{ n int }

var knownExplainParams = []parse.Param[explainParams]{
	{Name: "n", Set: func(p *explainParams, v string) (err error) { p.n, err = parse.ReplicaCount(v); return err }},
}

// explainKey answers with the preference list of a key, and what each node of
// it holds.
func (s *Service) explainKey(x *httpd.Exchange) error {
	key, err := parse.Key(x.Path)
	if err != nil {
		return err
	}
	params, err := parse.Query(x.Query, knownExplainParams)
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
		out.Preference[i] = newReplicaState(h)
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

func newReplicaState(h coordinator.Holding) schema.ReplicaState {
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

// formatChecksum formats the checksum of a value in the same way as the header X-Starling-Checksum.
func formatChecksum(sum uint64) string { return fmt.Sprintf("xxh64:%016x", sum) }

func newRecordDigest(h Held) schema.RecordDigest {
	brief := schema.RecordDigest{
		Bucket: h.Key.Bucket, Key: kv.EscapeName(h.Key.Name), Partition: h.Partition, Target: h.Target,
		Hash: h.Record.Hash(), NMax: h.Record.NMax,
	}
	if h.Key.Kind != 0 {
		brief.Kind, brief.Item = h.Key.Kind.String(), kv.EscapeName(h.Key.Item)
	}
	return brief
}

// newRecordJSON is the form of a record with the values that are at hand.
func newRecordJSON(h Held) *kvjson.Record {
	out := kvjson.New(h.Key, h.Partition, h.Record)
	out.Target = h.Target
	for i, v := range h.Record.Live {
		switch {
		case v.Value.External && i < len(h.Values) && h.Values[i] != nil:
			out.Siblings[i].Value = &h.Values[i]
		case v.Value.Kind.HasClientData() && !v.Value.External:
			value := append([]byte{}, v.Value.Inline...)
			out.Siblings[i].Value = &value
		}
	}
	return out
}
