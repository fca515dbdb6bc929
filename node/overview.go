package node

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"time"

	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
)

// overview is what the page for operators shows beside the state of the node. It implements
// [api.Overview].
type overview struct {
	*Node
	*history
}

const (
	// glanceTime bounds how long a node is waited for: one that is paused does not keep the reader from
	// what the others say.
	glanceTime = time.Second
	// lineIdle is for how long a connection stays open on which nobody asks: longer than the page
	// pauses.
	lineIdle = 30 * time.Second
)

// lines returns what keeps the connections to other nodes' operators open: the page asks every few
// seconds, and a new connection costs more than the question. Hosts are ids of nodes.
func (n *Node) lines() *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			host, _, err := net.SplitHostPort(address)
			if err != nil {
				return nil, err
			}
			id, err := kv.ParseNodeID(host)
			if err != nil {
				return nil, err
			}
			return n.dialOperators(ctx, id)
		},
		MaxIdleConnsPerHost: 1, IdleConnTimeout: lineIdle,
	}
}

// Ask implements [api.Overview].
func (o overview) Ask(ctx context.Context, target string) map[string]api.Told {
	told := make(map[string]api.Told)
	for _, a := range CallOthers(ctx, o.Core, glanceTime, func(ctx context.Context, id kv.NodeID) (said json.RawMessage, err error) {
		err = o.askOperators(ctx, id, http.MethodGet, target, &said)
		return said, err
	}) {
		t := api.Told{Answer: a.Value}
		if a.Err != nil {
			t.Silent = a.Err.Error()
		}
		// A lost member and its replacement share a name. The one that responded takes precedence.
		if _, shared := told[a.From.Name]; !shared || a.Err == nil {
			told[a.From.Name] = t
		}
	}
	return told
}

// Examine implements [api.Overview].
func (overview) Examine(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) any {
	return doctor.Examine(doctor.State{Cluster: known, Repairs: repairs, Silent: silent}, time.Now())
}

// CheckStop implements [api.Overview].
func (overview) CheckStop(known schema.Cluster, repairs map[string]schema.RepairState, silent map[string]string) schema.StopVerdict {
	return doctor.CheckStop(doctor.State{Cluster: known, Repairs: repairs, Silent: silent}, known.Node)
}

// WhatIf implements [api.Overview].
func (o overview) WhatIf(p whatif.Period) whatif.Buckets { return o.Coordinator().WhatIf(p) }

// Several implements [api.Overview].
func (o overview) Several() []schema.Several { return o.KeysWithSiblings() }
