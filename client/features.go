package client

import (
	"strings"

	"github.com/starling-kv/starling/kv"
)

// feature is something that nodes of release 0.8 lack. They refuse it with a message that blames the request, such as "missing key".
type feature struct {
	name    string
	refusal string // a part of that message, which later releases do not send for such a request
}

var (
	featureIndexes       = &feature{"indexes", "a bucket name cannot contain a slash"}
	featureQueries       = &feature{"indexes", "this route accepts prefix, after, start, end, order, include, limit, siblings, any_n, n,"}
	featurePatches       = &feature{"patches", "this path does not support the method"}
	featureBatchPatches  = &feature{"patches", `; a request has "get", "put", "delete" or "check",`}
	featurePrefixDeletes = &feature{"deletes by prefix", "missing key"}
)

// explainRefusal rewrites the message of e if it says that the node lacks f, which may be nil.
func (f *feature) explainRefusal(e *kv.Error) {
	if f != nil && strings.Contains(e.Message, f.refusal) {
		e.Message = "the node does not support " + f.name + ": upgrade the cluster to release 0.9"
	}
}
