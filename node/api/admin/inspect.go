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

// Inspector reports this node's state and stored records to operators and test harnesses. It changes and
// repairs nothing. Its methods may be called concurrently.
type Inspector interface {
	// Cluster returns this node's view of the cluster.
	Cluster() schema.Cluster
	// Checks returns the results of the node's readiness checks.
	Checks() []schema.Check
	// Secrets returns the fingerprints of the cluster secrets that this node knows.
	Secrets() schema.Secrets
	// Replica returns all records that this node stores for a key: as a current or former replica, as hints
	// for other nodes, and in quarantine (set aside for an operator's review). If the argument values is
	// true, it also reads the large values that are stored outside their records.
	Replica(ctx context.Context, key kv.Key, values bool) ([]StoredRecord, error)
	// Partitions calls fn with each of this node's records in an inclusive range of partitions, in partition
	// order. If the argument hints is true, it passes the records held as hints for other nodes instead. It
	// stops at the first error from fn and returns it. The record is valid only until fn returns.
	Partitions(ctx context.Context, first, last int, hints bool, fn func(StoredRecord) error) error
	// Explain fetches a key's record from every node in its preference list. n is the number of replicas, or
	// 0 for the default.
	Explain(ctx context.Context, key kv.Key, n int) (coordinator.Explanation, error)
}

// StoredRecord is a record on this node's disk, with its key and location.
type StoredRecord struct {
	Key       kv.Key
	Partition int
	// Target is the name of the node for which the record is kept as a hint. It is empty for this node's own
	// records.
	Target string
	// Quarantined is true for a record that the node has set aside for an operator's review, and does not
	// serve. Such a record has no Target.
	Quarantined bool
	Record      kv.Record
	// Values holds the bytes of the siblings that are stored outside the record, indexed like Record.Live.
	// The slice or an element is nil if the value was not read.
	Values [][]byte
}

const typeNDJSON = "application/x-ndjson"

// inspectTimeout limits a request that inspects one key or queries the other nodes.
const inspectTimeout = 10 * time.Second

// replicaParams are the query parameters of /replica/{bucket}/{key}.
type replicaParams struct {
	itemParams

	values bool
}

var knownReplicaParams = []parse.Param[replicaParams]{
	{Name: "values", Set: func(p *replicaParams, v string) (err error) { p.values, err = parse.Bool(v); return err }},
	{Name: paramItemKind, Set: func(p *replicaParams, v string) error { p.kind = v; return nil }},
	{Name: paramItem, Set: func(p *replicaParams, v string) error { p.item = v; return nil }},
}

// getReplica responds with the records that this node stores for a key. It does not contact other nodes.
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

// paramPartition is the query parameter that selects one or more partitions.
const paramPartition = "partition"

// partitionParams are the query parameters of /replica.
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

// parsePartitions parses a partition number, such as 7, or an inclusive range, such as 0-63.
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
		return 0, 0, fmt.Errorf("%q: use a partition number such as 7, or a range such as 0-63", v)
	}
	return first, last, nil
}

// dumpPartitions streams this node's records of a range of partitions, in partition order, as one JSON object
// per line. With hints=true it streams the hints for these partitions instead, grouped by target node.
func (s *Service) dumpPartitions(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownPartitionParams)
	if err != nil {
		return err
	}
	layout := s.Inspector.Cluster().Layout
	switch {
	case layout == nil:
		return httpd.NotReady("this node has no layout yet: wait until it has joined a cluster, or try another node")
	case !p.given || p.last >= len(layout.Partitions):
		return httpd.BadRequest(fmt.Sprintf("missing or unknown partition: use partition=0 to partition=%d", len(layout.Partitions)-1))
	}
	x.RespondStream(fasthttp.StatusOK, typeNDJSON, httpd.ChunkedLength, func(w io.Writer) error {
		var line []byte
		return s.Inspector.Partitions(s.Server.BaseContext(), p.first, p.last, p.hints, func(h StoredRecord) error {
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

// explainParams are the query parameters of /explain/{bucket}/{key}.
type explainParams struct{ n int }

var knownExplainParams = []parse.Param[explainParams]{
	{Name: "n", Set: func(p *explainParams, v string) (err error) { p.n, err = parse.ReplicaCount(v); return err }},
}

// explainKey responds with the preference list of a key, and the record at each node in it.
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
		Partition: int(e.Partition), N: e.N, Preference: make([]schema.ReplicaState, len(e.Replicas)),
	}
	for i, h := range e.Replicas {
		out.Preference[i] = newReplicaState(h)
	}
	for _, kind := range e.CollectionsDiffer {
		out.CollectionsDiffer = append(out.CollectionsDiffer, kind.String())
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

func newReplicaState(h coordinator.ReplicaState) schema.ReplicaState {
	out := schema.ReplicaState{Node: h.Name, ID: h.Node, Owner: h.Owner, Alive: h.Alive, Standing: h.InSync, Behind: h.Stale}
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
	for _, c := range h.Collections {
		out.Collections = append(out.Collections, schema.CollectionSummary{
			Kind: c.Kind.String(), Records: c.Shown, Removed: c.Records - c.Shown, Expired: c.Expired, Digest: fmt.Sprintf("%016x", c.Sum),
		})
	}
	return out
}

// formatChecksum formats the checksum of a value in the same way as the header X-Starling-Checksum.
func formatChecksum(sum uint64) string { return fmt.Sprintf("xxh64:%016x", sum) }

func newRecordDigest(h StoredRecord) schema.RecordDigest {
	brief := schema.RecordDigest{
		Bucket: h.Key.Bucket, Key: kv.EscapeName(h.Key.Name), Partition: h.Partition, Target: h.Target,
		Hash: h.Record.Hash(), NMax: h.Record.NMax,
	}
	if h.Key.Kind != 0 {
		brief.Kind, brief.Item = h.Key.Kind.String(), kv.EscapeName(h.Key.Item)
	}
	return brief
}

// newRecordJSON converts a stored record to its JSON form. It includes inline values, and the external values
// that were read.
func newRecordJSON(h StoredRecord) *kvjson.Record {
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
