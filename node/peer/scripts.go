package peer

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/transport"
)

// ScriptVerb is what a node is asked about scripts. It travels: values are never reused.
type ScriptVerb uint8

// The verbs.
const (
	ScriptFind  ScriptVerb = 1 // the source of which Text is the SHA; empty if it is not known
	ScriptLoad  ScriptVerb = 2 // Text is a source to keep
	ScriptFlush ScriptVerb = 3 // forget all
	ScriptKnown ScriptVerb = 4 // which of the SHAs in Text, one behind the other, are known
)

// ScriptRequest asks a node about its scripts.
type ScriptRequest struct {
	Verb ScriptVerb
	Text string
}

// Append appends the encoding of r.
func (r ScriptRequest) Append(dst []byte) []byte {
	return wire.AppendString(append(dst, byte(r.Verb)), r.Text)
}

func decodeScriptRequest(b []byte) (ScriptRequest, error) {
	rd := wire.NewReader(b)
	r := ScriptRequest{Verb: ScriptVerb(rd.Byte()), Text: rd.String(lua.MaxSource)}
	return r, closeMessage(rd, "request about scripts")
}

// Script asks a node about its scripts, and returns the source if one was to be found, or for
// each SHA a 1 if the node knows it, else a 0.
func (c *Client) Script(ctx context.Context, to kv.NodeID, req ScriptRequest) (answer string, err error) {
	b, err := c.call(ctx, to, methodScript, req)
	return string(b), err
}

func (s *Server) script(req *transport.Request) {
	m, err := decodeScriptRequest(req.Body)
	if err != nil {
		s.refuse(req, notApplied(err))
		return
	}
	var answer []byte
	switch m.Verb {
	case ScriptFind:
		if known := s.Scripts.Find(m.Text); known != nil {
			answer = []byte(known.Source)
		}
	case ScriptKnown:
		for sha := range slices.Chunk([]byte(m.Text), lua.SHALength) {
			is := byte('0')
			if s.Scripts.Find(string(sha)) != nil {
				is = '1'
			}
			answer = append(answer, is)
		}
	case ScriptLoad:
		s.besides(req, func() { s.loadScript(req, m.Text) })
		return
	case ScriptFlush:
		s.Scripts.Flush()
	}
	s.answer(req, answer, nil)
}

// loadScript compiles a script, which takes a while.
func (s *Server) loadScript(req *transport.Request, source string) {
	_, err := s.Scripts.Load(source)
	if err != nil {
		err = notApplied(err)
	}
	s.answer(req, nil, err)
}
