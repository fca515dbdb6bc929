package schema

import "github.com/starling-kv/starling/kv"

// CodeNoRoute is the error code for a path that no route serves.
const CodeNoRoute kv.Code = "no_route"

// CodeUnreached is the error code for a forwarded request whose target node did not respond.
const CodeUnreached kv.Code = "node_unreached"
