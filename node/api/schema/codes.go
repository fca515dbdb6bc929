package schema

import "github.com/starling-kv/starling/kv"

// CodeNoRoute is the error code for a path that no route serves.
const CodeNoRoute kv.Code = "no_route"

// CodeUnreached says that the node to which a request was to go gave no answer.
const CodeUnreached kv.Code = "node_unreached"
