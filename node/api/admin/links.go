package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link/setup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// Links administers the links to other clusters. [setup.Manager] implements it.
type Links interface {
	Add(ctx context.Context, name string, r setup.AddLinkRequest, report func(setup.AddLinkProgress) error) (setup.AddLinkProgress, error)
	Drain(ctx context.Context, name, peer string) error
	Remove(ctx context.Context, name, peer string, isLocal bool) (setup.LinkChange, error)
	Resync(ctx context.Context, name string) (setup.LinkChange, error)
	Status(ctx context.Context, withPeers bool) setup.LinkList
	ServeSetup(ctx context.Context, name string, body []byte) ([]byte, error)
	ServeNotice(ctx context.Context, name string, id bucket.LinkID, body []byte) ([]byte, error)
}

// linkRoutes returns the routes that administer links. Adding a link creates tokens, so it needs a token even while
// authentication is off.
func (s *Service) linkRoutes() []*httpd.Route {
	if s.Links == nil {
		return nil
	}
	return []*httpd.Route{
		httpd.NewRoute("/links", httpd.AllPorts, httpd.ScopeCluster).Get(access.Metrics, s.listLinks),
		httpd.NewRoute("/links/", httpd.AllPorts, httpd.ScopeAuthenticated).Put(access.Admin, s.addLink),
		httpd.NewRoute("/link-remove/", httpd.AllPorts, httpd.ScopeCluster).Post(access.Admin, newLinkHandler(s.removeLink, knownUnlinkParams)),
		httpd.NewRoute("/link-resync/", httpd.AllPorts, httpd.ScopeCluster).Post(access.Admin, newLinkHandler(s.resyncLinks, nil)),
		httpd.NewRoute("/link-setup/", httpd.AllPorts, httpd.ScopeAuthenticated).Post(access.Admin, newLinkHandler(s.serveLinkSetup, nil)),
		httpd.NewRoute("/link-notice/", httpd.AllPorts, httpd.ScopeBucket).Post(access.Link, newLinkHandler(s.serveLinkNotice, nil)),
	}
}

var knownLinkListParams = []parse.Param[bool]{
	{Name: "peers", Set: func(withPeers *bool, v string) (err error) { *withPeers, err = parse.Bool(v); return err }},
}

func (s *Service) listLinks(x *httpd.Exchange) error {
	withPeers, err := parse.Query(x.Query, knownLinkListParams)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(setup.StepTimeout)
	defer cancel()
	x.RespondJSON(fasthttp.StatusOK, s.Links.Status(ctx, withPeers))
	return nil
}

// addLink streams its progress, because the check of the existing data takes as long as a scan of the store.
func (s *Service) addLink(x *httpd.Exchange) error {
	name, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	var r setup.AddLinkRequest
	if err := readObject(x, &r, `{"from": ["https://east.example:8701"], "peer_token": "st_..."}`); err != nil {
		return err
	}
	if err := r.Validate(); err != nil {
		return err
	}
	x.AuditDetail = " (started)"
	x.RespondStream(fasthttp.StatusOK, "application/x-ndjson", httpd.ChunkedLength, func(w io.Writer) error {
		report := func(p setup.AddLinkProgress) error {
			_, err := w.Write(httpd.AppendJSON(nil, p))
			return errors.Join(err, x.Flush())
		}
		last, err := s.Links.Add(s.Server.BaseContext(), name, r, report)
		s.Audit.Done(x.Visitor().Name(), x.RemoteAddr(), fmt.Sprintf("link %s to %s", name, strings.Join(r.From, ", ")), err)
		if err != nil {
			last.Error = setup.DescribeError(err)
		}
		return report(last)
	})
	return nil
}

// linkCall is a parsed request about the links of one bucket.
type linkCall struct {
	bucket, peer string
	isLocal      bool
	isForced     bool
	body         []byte
	link         bucket.LinkID // of the client's token
}

var knownUnlinkParams = []parse.Param[linkCall]{
	{Name: "peer", Set: func(c *linkCall, v string) error { c.peer = v; return nil }},
	{Name: "force", Set: func(c *linkCall, v string) (err error) { c.isForced, err = parse.Bool(v); return err }},
	{Name: "local", Set: func(c *linkCall, v string) (err error) { c.isLocal, err = parse.Bool(v); return err }},
}

var errLinkBody = httpd.BadRequest("this request takes no body: put its parameters in the query")

// newLinkHandler returns a handler that responds with the JSON that serve returns.
func newLinkHandler(serve func(context.Context, linkCall) ([]byte, error), params []parse.Param[linkCall]) httpd.Handler {
	return func(x *httpd.Exchange) error {
		c, err := parse.Query(x.Query, params)
		if err != nil {
			return err
		}
		if c.bucket, err = parse.Bucket(x.Path); err != nil {
			return err
		}
		if c.body, err = x.ReadBody(maxObjectBytes); err != nil {
			return err
		}
		c.link = bucket.LinkID(x.Visitor().LinkID())
		ctx, cancel := x.WithTimeout(setup.StepTimeout)
		defer cancel()
		reply, err := serve(ctx, c)
		if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == setup.CodeRefused {
			return refusedError(e.Message)
		}
		x.RespondBytes(fasthttp.StatusOK, httpd.TypeJSON, reply)
		return err
	}
}

func (s *Service) removeLink(ctx context.Context, c linkCall) ([]byte, error) {
	if len(c.body) > 0 {
		return nil, errLinkBody
	}
	if !c.isLocal && !c.isForced {
		if err := s.Links.Drain(ctx, c.bucket, c.peer); err != nil {
			return nil, err
		}
	}
	change, err := s.Links.Remove(ctx, c.bucket, c.peer, c.isLocal)
	return httpd.AppendJSON(nil, change), err
}

func (s *Service) resyncLinks(ctx context.Context, c linkCall) ([]byte, error) {
	if len(c.body) > 0 {
		return nil, errLinkBody
	}
	change, err := s.Links.Resync(ctx, c.bucket)
	return httpd.AppendJSON(nil, change), err
}

func (s *Service) serveLinkSetup(ctx context.Context, c linkCall) ([]byte, error) {
	return s.Links.ServeSetup(ctx, c.bucket, c.body)
}

func (s *Service) serveLinkNotice(ctx context.Context, c linkCall) ([]byte, error) {
	return s.Links.ServeNotice(ctx, c.bucket, c.link, c.body)
}
