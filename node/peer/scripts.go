package peer

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/transport"
)

// ScriptVerb selects the operation of a [ScriptRequest]. The values are sent on the wire and must never be
// reused.
type ScriptVerb uint8

// The operations on a node's cache of Lua scripts.
const (
	ScriptFind  ScriptVerb = 1 // return the source for the SHA in Text, or nothing if it is unknown
	ScriptLoad  ScriptVerb = 2 // compile and cache the source in Text
	ScriptFlush ScriptVerb = 3 // remove all cached scripts
	ScriptKnown ScriptVerb = 4 // report which of the concatenated SHAs in Text are cached
)

// ScriptRequest queries or changes a node's cache of Lua scripts.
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

// Script sends a request to a node's script cache. For [ScriptFind] it returns the source. For [ScriptKnown]
// it returns one character per SHA: '1' if the script is cached, otherwise '0'.
func (c *Client) Script(ctx context.Context, to kv.NodeID, req ScriptRequest) (answer string, err error) {
	b, err := c.call(ctx, to, methodScript, req)
	return string(b), err
}

func (s *Server) handleScript(req *transport.Request) {
	m, err := decodeScriptRequest(req.Body)
	if err != nil {
		s.replyError(req, errNotApplied(err))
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
		s.runOnWorker(req, func() { s.loadScript(req, m.Text) })
		return
	case ScriptFlush:
		s.Scripts.Flush()
	}
	s.replyBytes(req, answer, nil)
}

// loadScript compiles and caches a script. Compiling is slow, so it must not run on the read loop.
func (s *Server) loadScript(req *transport.Request, source string) {
	_, err := s.Scripts.Load(source)
	if err != nil {
		err = errNotApplied(err)
	}
	s.replyBytes(req, nil, err)
}
