// Package openapi serves the OpenAPI 3.1 description of the HTTP API.
//
// The file openapi.json is generated from source.yaml, which describes the operations, and from the Go types
// of the responses with their comments. After changing either, run:
//
//	make docs
//
// The tests of package api compare the description with the server's routes, roles and parameters. Those in
// internal/dev/e2e compare it with the responses of a running cluster.
package openapi

import (
	_ "embed" // for openapi.json.gz
	"sync"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// compressed is a copy of openapi.json that adds a fraction of its size to the binary.
//
//go:embed openapi.json.gz
var compressed []byte

var loadDocument = sync.OnceValues(func() ([]byte, error) { return fasthttp.AppendGunzipBytes(nil, compressed) })

// Routes returns the route that serves the description. It needs no token, because the description is the
// same in every cluster.
func Routes() []*httpd.Route {
	return []*httpd.Route{httpd.NewRoute("/openapi.json", httpd.AllPorts, httpd.ScopeCluster).Get(access.None, serveDocument)}
}

func serveDocument(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	document, err := loadDocument()
	if err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, httpd.TypeJSON, document)
	return nil
}
