package api

import (
	"fmt"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

const typeText = "text/plain; charset=utf-8"

// livez answers as long as the process can answer at all.
func (s *AdminService) livez(x *Exchange) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, typeText, []byte("ok\n"))
	return nil
}

type readyParams struct{ verbose, synced bool }

var knownReadyParams = []Param[readyParams]{
	{Name: "verbose", Set: func(p *readyParams, v string) (err error) { p.verbose, err = parseSwitch(v); return err }},
	{Name: schema.CheckSynced, Set: func(p *readyParams, v string) (err error) { p.synced, err = parseSwitch(v); return err }},
}

// parseSwitch parses a boolean parameter that is true if it is given without a value.
func parseSwitch(v string) (bool, error) {
	if v == "" {
		return true, nil
	}
	return Bool(v)
}

// readyz responds with 200 if the node should be sent requests, and otherwise with 503 and, if the
// caller may see them, the reasons. With ?synced the node must also have its own data.
func (s *AdminService) readyz(x *Exchange) error {
	params, err := Query(x.Query, knownReadyParams)
	if err != nil {
		return err
	}
	var lines []byte
	ready, tells := true, x.IsAuthorized(access.Any)
	for _, c := range s.Inspector.Checks() {
		if params.synced && c.Name == schema.CheckSynced && c.Warning {
			c.OK = false
		}
		ready = ready && c.OK
		if tells && (params.verbose || !c.OK || c.Warning) {
			lines = appendCheck(lines, c)
		}
	}
	status, verdict := fasthttp.StatusOK, "ready\n"
	if !ready {
		status, verdict = fasthttp.StatusServiceUnavailable, "not ready\n"
	}
	x.RespondBytes(status, typeText, append(lines, verdict...))
	return nil
}

func appendCheck(dst []byte, c schema.Check) []byte {
	mark := '+'
	switch {
	case !c.OK:
		mark = '-'
	case c.Warning:
		mark = '!'
	}
	dst = fmt.Appendf(dst, "[%c] %s", mark, c.Name)
	if c.Detail != "" {
		dst = fmt.Appendf(dst, ": %s", c.Detail)
	}
	return append(dst, '\n')
}

// minimal is what clients prefer (RFC 7240) that look for nodes alone.
const minimal = "return=minimal"

// cluster answers with what this node knows of its cluster. The layout is by far
// the most of it.
func (s *AdminService) cluster(x *Exchange) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
		return err
	}
	c := s.Inspector.Cluster()
	if string(x.Header.Peek("Prefer")) == minimal {
		c.Layout = nil
		x.AddHeader("Preference-Applied", minimal)
	}
	x.RespondJSON(fasthttp.StatusOK, c)
	return nil
}
