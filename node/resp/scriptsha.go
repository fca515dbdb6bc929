package resp

import (
	"bytes"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/resp/lua"
)

// The scripts of job queues are far longer than their arguments, so a program travels to the home with each script's SHA in
// place of its source. The home puts the sources back from its cache before it runs anything. If it lacks one, nothing
// runs, and the sender repeats the program with the sources, which the home then caches.

const (
	// programBySHA is followed by the pieces of an encoded program. A SHA stands between every two pieces.
	programBySHA = "\x00sha"
	// minShortenedSource is the length from which a script is worth the risk of a second round trip.
	minShortenedSource = 512
	// maxShortenedScripts bounds the different scripts that a program is searched for.
	maxShortenedScripts = 32
	// sourcesFor is how long a node sends sources after it has met a home of release 0.3.
	sourcesFor = time.Minute
)

// The first byte of the reply to a programBySHA. Release 0.3 replies with an error, which begins with a minus sign.
const (
	scriptsMissing = 0
	scriptsFound   = 1
)

// noteScripts records scripts whose sources are in the program that c will send.
func (c *call) noteScripts(s *lua.Script) {
	if s != nil && len(s.Source) >= minShortenedSource && len(c.scripts) < maxShortenedScripts && !slices.Contains(c.scripts, s) {
		c.scripts = append(c.scripts, s)
	}
}

// removeSources returns the programBySHA for an encoded program.
func removeSources(body []byte, scripts []*lua.Script) program {
	words := [][]byte{body}
	for _, s := range scripts {
		source, sha := []byte(s.Source), []byte(s.SHA)
		var split [][]byte
		for i, word := range words {
			for isPiece := i%2 == 0; isPiece; {
				var before, after []byte
				if before, after, isPiece = bytes.Cut(word, source); isPiece {
					split, word = append(split, before, sha), after
				}
			}
			split = append(split, word)
		}
		words = split
	}
	return program{args: slices.Insert(words, 0, []byte(programBySHA))}
}

// restoreSources returns the program that [removeSources] was given. If this node lacks one of the scripts, or p
// is not a programBySHA, it returns p.
func (r *Runner) restoreSources(p program) (program, error) {
	if string(p.args[0]) != programBySHA {
		return p, nil
	}
	var body []byte
	for i, word := range p.args[1:] {
		if i%2 == 0 {
			body = append(body, word...)
			continue
		}
		s := r.scripts.Find(string(word))
		if s == nil || len(body) > maxProgramBytes {
			return p, nil
		}
		body = append(body, s.Source...)
	}
	whole, err := decodeProgram(body)
	whole.restored = true
	return whole, err
}

// scriptSender sends programs that may contain scripts. The zero value is ready, and safe for concurrent use.
type scriptSender struct {
	metOldHome atomic.Pointer[time.Time] // when a home last did not know programBySHA
}

// send runs a program by run, if possible without the sources of its scripts, and returns the reply.
func (s *scriptSender) send(body []byte, scripts []*lua.Script, run func(body []byte) ([]byte, error)) ([]byte, error) {
	if met := s.metOldHome.Load(); len(scripts) == 0 || met != nil && time.Since(*met) < sourcesFor {
		return run(body)
	}
	answer, err := run(removeSources(body, scripts).encode())
	if answer, found := bytes.CutPrefix(answer, []byte{scriptsFound}); found || err != nil {
		return answer, err
	}
	if !bytes.HasPrefix(answer, []byte{scriptsMissing}) {
		s.metOldHome.Store(new(time.Now()))
	}
	return run(body)
}
