package executor

import (
	"bytes"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/resp/lua"
)

// The scripts of job queues are far longer than their arguments, so a procedure is sent with each script's
// SHA in place of its source. The home restores the sources from its cache before it runs anything. If it
// lacks one, nothing runs, and the sender repeats the procedure with the sources, which the home then caches.

const (
	// procBySHA is followed by the pieces of an encoded procedure, with the SHA of a removed source between
	// every two pieces.
	procBySHA = "\x00sha"
	// MinShortenedSource is the length from which omitting a script's source is worth the risk of a second
	// round trip.
	MinShortenedSource = 512
	// MaxShortenedScripts limits the number of different scripts that are searched for in one procedure.
	MaxShortenedScripts = 32
	// sendSourcesPeriod is how long a node sends full sources after it has met a home that runs release 0.3.
	sendSourcesPeriod = time.Minute
)

// The first byte of the reply to a procBySHA. Release 0.3 replies with an error, which begins with a minus sign.
const (
	scriptsMissing = 0
	scriptsFound   = 1
)

// removeSources converts an encoded procedure to a procBySHA by replacing the scripts' sources with their
// SHAs.
func removeSources(body []byte, scripts []*lua.Script) Procedure {
	args := [][]byte{body}
	for _, s := range scripts {
		source, sha := []byte(s.Source), []byte(s.SHA)
		var split [][]byte
		for i, arg := range args {
			for isPiece := i%2 == 0; isPiece; {
				var before, after []byte
				if before, after, isPiece = bytes.Cut(arg, source); isPiece {
					split, arg = append(split, before, sha), after
				}
			}
			split = append(split, arg)
		}
		args = split
	}
	return Procedure{Args: slices.Insert(args, 0, []byte(procBySHA))}
}

// restoreSources is the inverse of removeSources. It returns p unchanged if p is not a procBySHA or if this
// node lacks one of the scripts.
func (r *Runner) restoreSources(p Procedure) (Procedure, error) {
	if string(p.Args[0]) != procBySHA {
		return p, nil
	}
	var body []byte
	for i, arg := range p.Args[1:] {
		if i%2 == 0 {
			body = append(body, arg...)
			continue
		}
		s := r.scripts.Find(string(arg))
		if s == nil || len(body) > MaxProcedureBytes {
			return p, nil
		}
		body = append(body, s.Source...)
	}
	whole, err := DecodeProcedure(body)
	whole.restored = true
	return whole, err
}

// ScriptSender sends procedures that may contain scripts. The zero value is ready to use, and safe for
// concurrent use.
type ScriptSender struct {
	metOldHome atomic.Pointer[time.Time] // last time at which a home did not understand procBySHA
}

// Send passes an encoded procedure to run and returns the reply. It first tries without the sources of the
// given scripts.
func (s *ScriptSender) Send(body []byte, scripts []*lua.Script, run func(body []byte) ([]byte, error)) ([]byte, error) {
	if met := s.metOldHome.Load(); len(scripts) == 0 || met != nil && time.Since(*met) < sendSourcesPeriod {
		return run(body)
	}
	reply, err := run(removeSources(body, scripts).Encode())
	if reply, found := bytes.CutPrefix(reply, []byte{scriptsFound}); found || err != nil {
		return reply, err
	}
	if !bytes.HasPrefix(reply, []byte{scriptsMissing}) {
		s.metOldHome.Store(new(time.Now()))
	}
	return run(body)
}
